"""Whether the backlog is growing, and when the ready jobs will be done."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cached_property
from typing import Final, Literal, NamedTuple

from sqlalchemy_brooq.admin import stats
from sqlalchemy_brooq.admin.jobs import fetch_rows
from sqlalchemy_brooq.admin.stats import Throughput, TopicOverview
from sqlalchemy_brooq.db.sql import stats as stats_sql
from sqlalchemy_brooq.db.transactions import Transactions

MINUTE: Final = timedelta(minutes=1)
MINUTES: Final = 60
RECENT_MINUTES: Final = 10
"""The longest period over which a speed is averaged."""
MIN_SPEED_MINUTES: Final = 3
SPEED_SAMPLE_SIZE: Final = 30
"""A speed is averaged over as few minutes as contain this many jobs, so that it follows a change quickly."""
MISSED_JOBS: Final = 5
"""A topic has lost its speed once it has finished nothing for as long as this many jobs used to take."""
LATE_SECONDS: Final = 60
"""A topic is late once its oldest ready job has waited for this many seconds."""
STEADY_SHARE: Final = 0.05
"""The backlog is steady if the enqueued and finished counts differ by at most this fraction."""


class Trend(NamedTuple):
    """How a backlog changes. It is ``empty`` without ready jobs, even if many are scheduled for later."""

    direction: Literal["empty", "growing", "shrinking", "steady"]
    per_minute: int = 0


@dataclass(frozen=True)
class Traffic:
    """The jobs enqueued and finished in each minute of the last hour, by topic. The last minute is not over."""

    throughput: Throughput
    enqueued: Mapping[str, Sequence[int]]
    is_estimated: bool
    as_of: datetime

    @cached_property
    def finished(self) -> Mapping[str, Sequence[int]]:
        """The jobs that have finished in any state."""
        return {
            topic: [sum(counts) for counts in zip(series.done, series.dead, series.canceled, strict=True)]
            for topic, series in self.throughput.topics.items()
        }

    @cached_property
    def processed(self) -> Mapping[str, Sequence[int]]:
        """The jobs that are done or dead. Cancellations say nothing about the speed of the workers."""
        return {
            topic: [done + dead for done, dead in zip(series.done, series.dead, strict=True)]
            for topic, series in self.throughput.topics.items()
        }

    def per_minute(self, counts: Sequence[int]) -> float:
        """Return the jobs per minute for *counts*, the latest minutes of a series. The last minute is not over yet."""
        return sum(counts) / ((self.as_of - self.throughput.bucket_starts[-len(counts)]) / MINUTE)


class BacklogForecast:
    """The rates at which the jobs of *topics* are enqueued and finished, and a forecast for their ready jobs.

    Attributes:
        enqueued, finished: Jobs in each of the `minutes`.
        recently_enqueued, recently_finished: Jobs in the last `RECENT_MINUTES`.
        ready: The number of ready jobs, as far as it `is_known`.
        moving: The number of ready jobs in the topics that finish jobs at a known speed.
        time_left: How long the slowest of those topics needs for the jobs that are ready now.
        stalled: The number of ready jobs in each topic whose jobs cannot start, or that is late and runs none.
        unestimated: The number of other ready jobs, which have no forecast, such as a backfill between two batches.

    *unclaimed* are the topics whose jobs no worker claims. The *blocked* topics get no forecast either: one of their
    FIFO keys has stopped, or their long jobs have all slots.
    """

    def __init__(
        self,
        traffic: Traffic,
        topics: Sequence[TopicOverview],
        unclaimed: Collection[str] = (),
        blocked: Collection[str] = (),
    ) -> None:
        self.minutes = traffic.throughput.bucket_starts
        self.enqueued = _add_up(traffic.enqueued, topics)
        self.finished = _add_up(traffic.finished, topics)
        self.recently_enqueued = sum(self.enqueued[-RECENT_MINUTES:])
        self.recently_finished = sum(self.finished[-RECENT_MINUTES:])
        self._processed = _add_up(traffic.processed, topics)
        self.ready = sum(topic.ready or 0 for topic in topics)
        self.is_estimated = traffic.is_estimated
        self.is_known = all(topic.ready is not None for topic in topics)
        self.has_held_keys = False
        self.moving = 0
        self.unestimated = 0
        self.time_left = timedelta(0)
        self.stalled: dict[str, int] = {}
        for topic in topics:
            if not topic.ready:
                continue
            speed = _current_speed(traffic, topic)
            is_late = (topic.oldest_ready_seconds or 0) >= LATE_SECONDS
            if topic.topic in unclaimed or _is_stopped(traffic, topic):
                self.stalled[topic.topic] = topic.ready
            elif speed and not (
                topic.crashing_job_id or topic.hung or topic.are_all_slots_hung or topic.topic in blocked
            ):
                self.moving += topic.ready
                self.time_left = max(self.time_left, MINUTE * (topic.ready / speed))
                self.has_held_keys |= bool(topic.held_keys)
            elif is_late and not speed and not topic.in_flight:
                self.stalled[topic.topic] = topic.ready
            else:
                self.unestimated += topic.ready

    @property
    def trend(self) -> Trend | None:
        """The trend of the last two full minutes, or ``None`` if they have none or the current minute contradicts it.

        The minutes are not averaged, because one bulk enqueue or cancel would then look like a lasting rate.
        """
        if self.is_known and not self.ready:
            return Trend("empty")
        earlier, last, current = (self.enqueued[minute] - self.finished[minute] for minute in (-3, -2, -1))
        tolerance = STEADY_SHARE * self._processed[-2]
        growth, decline = min(earlier, last), self._processed[-2] - self.enqueued[-2]
        # A growth above the number of ready jobs consists of jobs that are scheduled or blocked.
        if tolerance < growth <= self.ready and current >= -tolerance:
            return Trend("growing", growth)
        if decline > tolerance >= current and self.moving:
            return Trend("shrinking", decline)
        return Trend("steady") if max(abs(earlier), abs(last), abs(current)) <= tolerance else None


def get_traffic(transactions: Transactions, *, timeout: timedelta) -> Traffic:
    """Count the jobs of the last hour. Jobs that retention has deleted are missing from both counts."""
    hour = stats.throughput(transactions, MINUTE * MINUTES, MINUTES, timeout=timeout)
    minutes = hour.bucket_starts
    ((recent,),) = fetch_rows(transactions, stats_sql.count_enqueued(minutes[0], stats.MAX_EXACT_JOBS + 1), timeout)
    is_estimated = recent > stats.MAX_EXACT_JOBS
    if is_estimated:
        statement = stats_sql.estimated_enqueued(minutes[0], MINUTE, MINUTES, stats.THROUGHPUT_SAMPLE_SIZE)
    else:
        statement = stats_sql.enqueued(minutes[0], MINUTE)
    enqueued = defaultdict[str, list[int]](lambda: [0] * MINUTES)
    for topic, bucket, jobs in fetch_rows(transactions, statement, timeout):
        enqueued[topic][stats.bucket_index(bucket, minutes, MINUTE)] += jobs
    ((now,),) = fetch_rows(transactions, stats_sql.current_time(), timeout)
    return Traffic(hour, dict(enqueued), is_estimated or hour.is_estimated, now)


def _add_up(counts: Mapping[str, Sequence[int]], topics: Sequence[TopicOverview]) -> list[int]:
    selected = [counts[topic.topic] for topic in topics if topic.topic in counts]
    return [sum(series[minute] for series in selected) for minute in range(MINUTES)]


def _is_stopped(traffic: Traffic, topic: TopicOverview) -> bool:
    if topic.paused or topic.held or topic.unserved:
        return True
    # While all ordinary slots are hung, a topic without a hung handler may still run in a worker's spare slot.
    has_running_job = (topic.in_flight or 0) > (topic.hung or 0)
    has_just_finished = not topic.hung and any(traffic.processed.get(topic.topic, [])[-2:])
    return bool(topic.are_all_slots_hung) and not (has_running_job or has_just_finished)


def _current_speed(traffic: Traffic, topic: TopicOverview) -> float:
    """Return how many jobs of *topic* finish per minute; zero if it has stopped."""
    recent = traffic.processed.get(topic.topic, [])[-RECENT_MINUTES:]
    if not any(recent):
        return 0
    if topic.held_keys and not any(recent[-2:]):
        return 0  # the other keys have finished, so their speed says nothing about the jobs that are left
    while len(recent) > MIN_SPEED_MINUTES and sum(recent[1:]) >= SPEED_SAMPLE_SIZE:
        recent = recent[1:]
    active = [index for index, count in enumerate(recent) if count]
    working = recent[active[0] :]  # the idle minutes before a burst say nothing about its speed
    if len(working) > 1 and working[0] < working[1]:
        working = working[1:]  # the burst began during that minute
    speed = traffic.per_minute(working)
    idle_minutes = len(recent[active[-1] + 1 : -1])
    return speed if idle_minutes * speed < MISSED_JOBS else 0
