"""Celery's ``beat_schedule`` as schedules. The job of a tick calls the task, as beat would."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Collection, Mapping
from datetime import UTC, timedelta
from functools import partial
from typing import Any, Final
from zoneinfo import ZoneInfo

from celery.schedules import crontab, schedule
from sqlalchemy import update

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.contrib.celery import internals
from sqlalchemy_brooq.contrib.celery.routing import MAX_NAME_LENGTH, PRIORITIES, Routing, queue_of, queue_topic
from sqlalchemy_brooq.contrib.celery.sending import Destination, Sender

log = logging.getLogger("sqlalchemy_brooq.celery")

_ENTRY: Final = "beat_entry"
"""The key in the payload of a tick that names its entry."""
_CLEANUP: Final = "celery.backend_cleanup"
_MINUTES, _HOURS, _DAYS, _MONTHS, _WEEKDAYS = 60, 24, 31, 12, 7


class Beat:
    """The beat entries of one application."""

    def __init__(self, app: Any, routing: Routing, sender: Sender) -> None:
        self._app = app
        self._routing = routing
        self._sender = sender

    def schedules(self) -> list[brooq.Schedule]:
        """Return a schedule for each entry, or raise `ConfigError`."""
        schedules = []
        for name, entry in self._entries().items():
            try:
                schedules.append(self._to_schedule(name, entry))
            except (brooq.ConfigError, brooq.InvalidJob) as error:
                raise brooq.ConfigError([f"beat_schedule: entry {name!r}: {error}"]) from None
        return schedules

    def warn_about_lost_entries(self) -> None:
        """Warn about the entries that will not run."""
        if scheduler := internals.custom_scheduler(self._app):
            message = "beat_scheduler: the entries that %s keeps will not run; only those in beat_schedule do"
            log.warning(message, scheduler)
        for name, entry in self._entries().items():
            if entry["task"] not in self._app.tasks:
                message = "beat_schedule: entry %r calls the task %r, which this worker does not know; is it imported?"
                log.warning(message, _schedule_name(name), entry["task"])

    def handle_tick(self, claim: brooq.Claim) -> None:
        """Call the task of an entry. Its job commits together with the end of the tick, so there is exactly one."""
        name, tick = claim.payload[_ENTRY], claim.scheduled_at or claim.created_at
        entry = self._entries().get(name)
        if entry is None:  # it may come from a version that is still being deployed
            raise brooq.RetryLater("1m", f"this worker has no entry {name!r} in its beat_schedule")
        if _restricts_both_days(entry["schedule"]):
            weekday = tick.astimezone(ZoneInfo(self._timezone())).isoweekday() % _WEEKDAYS
            if weekday not in entry["schedule"].day_of_week:
                return
        args = [internals.evaluate_beat_argument(value) for value in entry.get("args") or ()]
        kwargs = {key: internals.evaluate_beat_argument(value) for key, value in (entry.get("kwargs") or {}).items()}
        options = dict(entry.get("options") or {})
        options["headers"] = {**(options.get("headers") or {}), "celery_beat_task": True}
        if isinstance(options.get("expires"), int | float):  # the tick may have waited for a worker
            options["expires"] -= max((claim.claimed_at - claim.created_at).total_seconds(), 0)
        with self._sender.sending_to(Destination(chain=partial(_chain, claim), ignores_sessions=True)):
            if task := self._app.tasks.get(entry["task"]):
                task.apply_async(args, kwargs, **options)
            else:
                self._app.send_task(entry["task"], args, kwargs, **options)

    def _entries(self) -> dict[str, Mapping[str, Any]]:
        entries = dict(self._app.conf.beat_schedule or {})
        if internals.needs_cleanup(self._app):
            queue = self._routing.serving_queue(self._routing.usual_queue(_CLEANUP))
            options = {"queue": queue, "priority": None, "expires": timedelta(hours=12).total_seconds()}
            entries.setdefault(_CLEANUP, {"task": _CLEANUP, "schedule": crontab(0, 4), "options": options})
        return entries

    def _to_schedule(self, name: str, entry: Mapping[str, Any]) -> brooq.Schedule:
        task = entry["task"]
        call = entry.get("options") or {}, entry.get("args") or (), entry.get("kwargs")
        options = internals.route(self._app, task, *call)
        self._routing.becomes_job(task, options)  # raises now what each tick would raise
        topic = queue_topic(self._routing.serving_queue(queue_of(options)))
        # A tick only enqueues the task, so it should not wait behind the other jobs of its topic.
        priority = PRIORITIES[-1]
        payload = {_ENTRY: name, "task": task}
        return brooq.Schedule(_schedule_name(name), topic, payload, priority=priority, **self._timing(entry))

    def _timing(self, entry: Mapping[str, Any]) -> dict[str, Any]:
        """Return the keywords of `Schedule` that say when a beat entry fires, or raise `ConfigError`.

        Subclasses of Celery's schedules and a ``crontab`` with ``nowfun`` are rejected: they could be due at any time.
        """
        timing = entry["schedule"]
        if isinstance(timing, int | float):
            return {"every": timedelta(seconds=timing)}
        if isinstance(timing, timedelta):
            return {"every": timing}
        if type(timing) is schedule:
            return {"every": timing.run_every}
        if type(timing) is crontab and timing.nowfun is None:
            # After downtime, the latest tick could be on the wrong weekday, and would hide one on the right weekday.
            missed = "all" if _restricts_both_days(timing) else "latest"
            return {"cron": _to_cron(timing), "timezone": self._timezone(), "missed": missed}
        kind = type(timing).__name__
        raise brooq.ConfigError([f"schedule must be an interval, or a plain crontab without nowfun, got {kind}"])

    def _timezone(self) -> str:
        zone = self._app.conf.timezone
        if not zone and not self._app.conf.enable_utc:
            raise brooq.ConfigError(["timezone: must be set if enable_utc is off, because hosts may differ"])
        return str(zone or UTC)


def _chain(tick: brooq.Claim, job: brooq.Job) -> None:
    """Enqueue the *job* of an entry's task, and make it the schedule's last job, whose state operators see."""
    tick.chain(job)
    statement = update(brooq.Schedule).filter_by(last_job_id=tick.id).values(last_job_id=job.id)
    tick.on_success(lambda session: session.execute(statement, execution_options={"synchronize_session": False}))


def _schedule_name(entry_name: str) -> str:
    """Return a valid name for the schedule of an entry. Celery names an entry by its signature, which can be long."""
    if len(entry_name) <= MAX_NAME_LENGTH and entry_name.isprintable():
        return entry_name
    digest = hashlib.sha256(entry_name.encode()).hexdigest()
    return f"{ascii(entry_name)[1:100]}... {digest[:16]}"


def _restricts_both_days(timing: object) -> bool:
    return isinstance(timing, crontab) and len(timing.day_of_month) < _DAYS and len(timing.day_of_week) < _WEEKDAYS


def _to_cron(timing: Any) -> str:
    """Return the cron expression for a Celery ``crontab``.

    If it restricts both the day of the month and the weekday, Celery needs both to match, but cron only one. So the
    expression then allows every weekday, and `Beat.handle_tick` checks it.
    """
    weekdays = "*" if _restricts_both_days(timing) else _to_field(timing.day_of_week, _WEEKDAYS)
    time = _to_field(timing.minute, _MINUTES), _to_field(timing.hour, _HOURS)
    date = _to_field(timing.day_of_month, _DAYS), _to_field(timing.month_of_year, _MONTHS)
    return " ".join([*time, *date, weekdays])


def _to_field(values: Collection[int], count: int) -> str:
    return "*" if len(values) == count else ",".join(map(str, sorted(values)))
