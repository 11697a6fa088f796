"""The trend of a backlog and its forecast, which are left out unless the recent minutes support them."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

import pytest

from sqlalchemy_brooq.admin.backlog import MINUTE, MINUTES, BacklogForecast, Traffic
from sqlalchemy_brooq.admin.stats import Series, Throughput, TopicOverview

START = datetime(2026, 1, 1, tzinfo=UTC)
DONE = (60, 60, 60, 60, 30)


def make_backlog(
    enqueued: Sequence[int] = (), done: Sequence[int] = DONE, canceled: Sequence[int] = (), **counts: Any
) -> BacklogForecast:
    """Return a backlog of 1,200 jobs. Each series ends with the current minute, half of which has passed."""

    def pad(series: Sequence[int]) -> list[int]:
        return [0] * (MINUTES - len(series)) + list(series)

    starts = [START + MINUTE * n for n in range(MINUTES)]
    hour = Throughput(60, starts, {"t": Series(pad(done), pad(()), pad(canceled))})
    traffic = Traffic(hour, {"t": pad(enqueued)}, is_estimated=False, as_of=starts[-1] + MINUTE / 2)
    return BacklogForecast(traffic, [TopicOverview("t", ready=1_200, oldest_ready_seconds=300, **counts)])


@pytest.mark.parametrize(
    ("facts", "trend", "minutes_left"),
    [
        pytest.param({"enqueued": [100, 100, 50]}, ("growing", 40), 20, id="overload"),
        pytest.param({"enqueued": [61, 59, 30]}, ("steady", 0), 20, id="steady"),
        pytest.param({"enqueued": [1_400, 0, 0]}, ("shrinking", 60), 20, id="after a burst"),
        pytest.param({"enqueued": [1_200, 0]}, None, 20, id="just after a burst"),
        pytest.param({"enqueued": [700, 700, 0]}, None, 20, id="burst in two minutes"),
        pytest.param({"enqueued": [1_000]}, None, 20, id="during a burst"),
        pytest.param({"enqueued": [5_000, 5_000, 2_500]}, None, 20, id="scheduled for later"),
        pytest.param({"enqueued": [1_200, 0], "done": [5, 30]}, None, 20, id="burst late in a minute"),
        pytest.param({"canceled": [5_000, 0]}, ("shrinking", 60), 20, id="bulk cancel"),
        pytest.param({"done": [9_000, *DONE]}, ("shrinking", 60), 20, id="throttled"),
        pytest.param({"done": [60, 60, 0, 0]}, None, 0, id="stopped"),
        pytest.param({"done": [1, 0, 0]}, None, 3_000, id="slow jobs"),
        pytest.param({"crashing_job_id": UUID(int=1)}, None, 0, id="crash loop"),
        pytest.param({"hung": 1}, None, 0, id="hang"),
        pytest.param({"are_all_slots_hung": True}, None, 0, id="hang in another topic"),
        pytest.param({"paused": True}, None, 0, id="paused"),
    ],
)
def test_trend_and_forecast(facts: dict[str, Any], trend: object, minutes_left: int) -> None:
    backlog = make_backlog(**facts)

    assert (backlog.trend, backlog.time_left / MINUTE) == (trend, minutes_left)


def test_topic_that_runs_in_a_spare_slot_has_no_forecast_but_is_not_stalled() -> None:
    in_spare_slot = make_backlog(are_all_slots_hung=True)

    assert (in_spare_slot.unestimated, in_spare_slot.stalled) == (1_200, {})
    assert make_backlog(done=[60, 0, 0], are_all_slots_hung=True).stalled == {"t": 1_200}
    assert make_backlog(are_all_slots_hung=True, hung=2, in_flight=2).stalled == {"t": 1_200}


def test_long_jobs_are_not_called_stalled() -> None:
    assert make_backlog(done=[]).stalled == {"t": 1_200}
    assert make_backlog(done=[], in_flight=2).stalled == {}
