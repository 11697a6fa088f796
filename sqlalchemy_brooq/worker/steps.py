"""Durable steps, sleeps and waits for messages, as offered by `Claim.step`, `Claim.sleep` and `Claim.receive`.

A sleep is a step whose value is its duration. It ends that long after its row was created, whatever happens to the
attempt: after a crash, the next attempt sleeps for the time that remains. A wait is a sleep that its message ends
early; see `worker.messages`.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final, Literal, NamedTuple, NoReturn

from sqlalchemy import Executable
from sqlalchemy.exc import DBAPIError

from sqlalchemy_brooq.db.connection import Rows, reconnect_delays
from sqlalchemy_brooq.db.errors import DATA_EXCEPTION, format_error, is_transient, sqlstate
from sqlalchemy_brooq.db.sql import dependencies as dependencies_sql
from sqlalchemy_brooq.db.sql.messages import load_messages, save_timeout, save_wait
from sqlalchemy_brooq.db.sql.steps import load_steps, save_step
from sqlalchemy_brooq.errors import (
    LeaseLost,
    LifecycleError,
    PayloadError,
    ResultUnavailable,
    Suspended,
    mark_misuse,
    message_timeout,
)
from sqlalchemy_brooq.models import validate_name
from sqlalchemy_brooq.states import JobState, Parent
from sqlalchemy_brooq.util.durations import DurationLike, parse_bounded_duration
from sqlalchemy_brooq.worker.attempt import Attempt, AttemptTracker
from sqlalchemy_brooq.worker.eventloop import running_loop
from sqlalchemy_brooq.worker.store import JobStore

LOAD_STEPS: Final = load_steps()
SAVE_STEP: Final = save_step()
LOAD_MESSAGES: Final = load_messages()
SAVE_WAIT: Final = save_wait()
SAVE_TIMEOUT: Final = save_timeout()

RunBlocking = Callable[[Callable[[], Any]], Awaitable[Any]]

_POLL_INTERVAL: Final = 0.02
"""Seconds between checks by a sleep for the end of concurrent steps."""
_OPEN_SENDER_DELAY: Final = timedelta(milliseconds=500)
"""How long a wait is extended at a time, while its message is in a transaction that may still commit."""
_LOCKED: Final = object()
_enclosing_steps: Final[ContextVar[tuple[_Key, ...]]] = ContextVar("brooq_steps", default=())


class _Key(NamedTuple):
    """Identifies a step, a sleep or a wait. Steps and sleeps share their names, and messages have their own."""

    kind: Literal["step", "message"]
    name: str


class AttemptSteps:
    """The steps of one attempt, and its access to the results of its parents.

    Args:
        attempt: The attempt.
        tracker: Is told if the lease turns out to be lost.
        store: Uses a private connection, because handlers may hold all connections of the application's pool.
        encode: Returns a result as JSON text.
        run_blocking: Runs a blocking function on behalf of an async handler.
    """

    def __init__(
        self,
        attempt: Attempt,
        tracker: AttemptTracker,
        store: JobStore,
        encode: Callable[[Any], str],
        run_blocking: RunBlocking,
    ) -> None:
        self._attempt = attempt
        self._claim = attempt.claim
        self._tracker = tracker
        self._store = store
        self._encode = encode
        self._run_blocking = run_blocking
        self._stored: dict[str, Any] | None = None
        self._messages: dict[str, Any] | None = None
        self._used: set[_Key] = set()
        self._failed: set[_Key] = set()
        self._running: set[_Key] = set()
        self._deadlines: dict[_Key, datetime] = {}  # of the unfinished sleeps and waits
        self._now = attempt.claim.claimed_at  # the latest reading of the database's clock
        self.suspended: Suspended | None = None

    def parents(self) -> list[Parent]:
        """Implement `Claim.parents`."""
        rows = self._retry(partial(self._store.execute, dependencies_sql.parents(), job_id=self._claim.id))
        return [_to_parent(row) for row in rows]

    async def aparents(self) -> list[Parent]:
        """Implement `Claim.aparents`."""
        return list(await self._run_blocking(self.parents))

    def step(self, name: str, function: Callable[[], Any]) -> Any:
        """Implement `Claim.step`."""
        self._check_blocking("step")
        with self._enter(name):
            return self._store.decode((self._load().get(name) or self._save_result(name, function())).value)

    async def astep(self, name: str, function: Callable[[], Any]) -> Any:
        """Implement `Claim.astep`."""
        with self._enter(name):
            stored = await self._run_blocking(self._load) if self._stored is None else self._stored
            if (row := stored.get(name)) is None:
                result = function() if inspect.iscoroutinefunction(function) else await self._run_blocking(function)
                if inspect.isawaitable(result):
                    result = await result
                row = await self._run_blocking(partial(self._save_result, name, result))
            return self._store.decode(row.value)

    def sleep(self, name: str, duration: DurationLike) -> None:
        """Implement `Claim.sleep`."""
        self._check_blocking("sleep")
        with self._enter(name) as key:
            if self._update_sleep(key, duration):
                self._suspend()

    async def asleep(self, name: str, duration: DurationLike) -> None:
        """Implement `Claim.asleep`."""
        with self._enter(name) as key:
            update = partial(self._update_sleep, key, duration)
            if not await self._run_blocking(update):
                return
        await self._suspend_after_steps(update)

    def receive(self, name: str, duration: DurationLike) -> Any:
        """Implement `Claim.receive`."""
        self._check_blocking("receive")
        with self._enter(name, "message") as key:
            if (message := self._find_message(key, duration)) is None:
                self._suspend()
        return self._deliver(message)

    async def areceive(self, name: str, duration: DurationLike) -> Any:
        """Implement `Claim.areceive`."""
        with self._enter(name, "message") as key:
            message = await self._run_blocking(partial(self._find_message, key, duration))
        if message is None:
            await self._suspend_after_steps(partial(self._save_wait, key, timedelta(0)))
        return self._deliver(message)

    def _check_blocking(self, method: str) -> None:
        if self._attempt.handler.is_async and running_loop() is not None:
            raise LifecycleError(f"claim.{method}() would block the event loop; use `await claim.a{method}()`")

    @contextmanager
    def _enter(self, name: str, kind: Literal["step", "message"] = "step") -> Iterator[_Key]:
        if self._attempt.handler.options.transactional:
            raise LifecycleError("steps, sleeps and claim.receive() need a handler that is not transactional")
        key = _Key(kind, validate_name(name, kind, ValueError))
        if self.suspended is not None:
            raise self.suspended
        if key in self._used:
            fix = "in a loop, add the item's id" if kind == "step" else "a job can wait for each name only once"
            message = f"the {kind} name {key.name!r} was used twice in one attempt; {fix}"
            # The handler may be retrying a step whose error will not recur.
            raise mark_misuse(LifecycleError(message), repeats=key not in self._failed)
        self._used.add(key)
        self._running.add(key)
        token = _enclosing_steps.set((*_enclosing_steps.get(), key))
        try:
            yield key
        except BaseException:  # including the cancellation by asyncio.timeout()
            self._failed.add(key)
            raise
        finally:
            self._running.discard(key)
            _enclosing_steps.reset(token)

    def _update_sleep(self, key: _Key, duration: DurationLike) -> bool:
        """Start a sleep, or look up how much of it remains. Return whether the attempt has to end."""
        stored = self._load().get(key.name)
        if stored and not _time_left(stored):
            return False
        value = stored.value if stored else json.dumps({"sleep": _parse_duration(duration).total_seconds()})
        row = self._save_step(key.name, value)
        self._set_deadline(key, row.now, _time_left(row))
        return True

    def _find_message(self, key: _Key, duration: DurationLike) -> Any:
        """Return the row of a message or of its timeout, or ``None`` if the attempt has to end."""
        known = (self._load_messages() if self._messages is None else self._messages).get(key.name)
        # If it is computed from a deadline, a timedelta may be negative by the time that it no longer matters.
        timeout = timedelta(0) if known and isinstance(duration, timedelta) else _parse_duration(duration)
        if _is_decided(known):
            return known
        wait = self._save_wait(key, timeout)
        message = self._load_messages().get(key.name)  # from now on, the resolver wakes the job for a new one
        if _is_decided(message):
            return message
        if wait.time_left > timedelta(0):
            self._set_deadline(key, wait.now, wait.time_left)
            return None
        message = self._save(key, self._store.execute_unless_locked, SAVE_TIMEOUT, message=key.name)
        if message is _LOCKED:
            self._set_deadline(key, wait.now, _OPEN_SENDER_DELAY)
            return None
        return message

    def _save_wait(self, key: _Key, timeout: timedelta) -> Any:
        """Start a wait unless it exists, and return its row."""
        wait = self._save(key, self._store.execute, SAVE_WAIT, message=key.name, seconds=timeout.total_seconds())
        self._now = wait.now.astimezone(UTC)
        return wait

    def _deliver(self, message: Any) -> Any:
        if message.timed_out:
            raise message_timeout(message.name)
        return self._store.decode(message.value)

    def _set_deadline(self, key: _Key, now: datetime, time_left: timedelta) -> None:
        self._now = now.astimezone(UTC)
        self._deadlines[key] = self._now + time_left

    async def _suspend_after_steps(self, read_clock: Callable[[], object]) -> NoReturn:
        """Let concurrent steps finish. They could not be stored once the attempt has ended, and would run again."""
        self._running.difference_update(_enclosing_steps.get())
        if self._running:
            while self._running:  # noqa: ASYNC110 - a step may run in another thread
                await asyncio.sleep(_POLL_INTERVAL)
            await self._run_blocking(read_clock)
        self._suspend()

    def _suspend(self) -> NoReturn:
        deadlines = self._deadlines.copy()  # other threads may add to it
        delay = max(min(deadlines.values()) - self._now, timedelta(0))
        self.suspended = Suspended(delay, (key.name for key in deadlines if key.kind == "message"))
        raise self.suspended

    def _load_messages(self) -> dict[str, Any]:
        """Read the job's messages and waits, and return them by name."""
        rows = self._retry(partial(self._store.execute, LOAD_MESSAGES, job_id=self._claim.id))
        messages = self._messages = {row.name: row for row in rows}
        return messages

    def _load(self) -> dict[str, Any]:
        """Return the rows that earlier attempts have stored, by name."""
        if self._stored is None:
            rows = self._retry(partial(self._store.execute, LOAD_STEPS, job_id=self._claim.id))
            self._stored = {row.name: row for row in rows}
        return self._stored

    def _save_result(self, name: str, result: Any) -> Any:
        if inspect.iscoroutine(result):
            result.close()
            raise mark_misuse(TypeError(f"the function of step {name!r} is async; use `await claim.astep()`"))
        try:
            value = self._encode(result)
        except Exception as error:  # noqa: BLE001 - a custom serializer may raise anything
            raise _unstorable(name, error) from None
        try:
            return self._save_step(name, value)
        except DBAPIError as error:
            if (sqlstate(error) or "").startswith(DATA_EXCEPTION):
                raise _unstorable(name, error) from None
            raise

    def _save_step(self, name: str, value: str) -> Any:
        return self._save(_Key("step", name), self._store.execute, SAVE_STEP, step=name, json=value)

    def _save(self, key: _Key, execute: Callable[..., Rows | None], statement: Executable, **parameters: Any) -> Any:
        """Run a *statement* that has the fence, and return its row, or `_LOCKED` if *execute* returns ``None``."""
        return self._retry(partial(self._try_save, key, partial(execute, statement, **parameters)))

    def _try_save(self, key: _Key, write: Callable[..., Rows | None]) -> Any:
        """Like `_save`, but return ``None`` if another transaction has locked the job."""
        attempt, claim, lease = self._attempt, self._claim, self._store.lease.total_seconds()
        if not attempt.given_up:
            # The heartbeat skips the job while a step locks it, which in a tight loop is most of the time.
            now = time.monotonic()
            if attempt.lease_end - now < lease / 2 and any(self._store.renew([claim])):
                attempt.lease_end = now + lease
            rows = write(id=claim.id, worker=self._tracker.worker, claimed_at=claim.claimed_at)
            row = _LOCKED if rows is None else next(iter(rows), None)
            if row is not None or any(self._store.still_held([claim])):
                return row
        self._tracker.on_lease_lost(attempt)
        raise claim.cause or LeaseLost(f"the attempt ended before {key.kind} {key.name!r} was stored")

    def _retry(self, query: Callable[[], Any]) -> Any:
        """Call *query* until it returns a value or the handler is interrupted, so that an outage repeats no step."""
        delays = reconnect_delays()
        while True:
            try:
                # An exception that another thread raises here could leave the shared connection locked.
                with self._attempt.deferring_interruptions():
                    if (result := query()) is not None:
                        return result
            except DBAPIError as error:
                if not is_transient(error) or time.monotonic() >= self._attempt.lease_end:
                    self._attempt.transaction_failed = True
                    raise
            self._claim.wait(next(delays))


class _ParentWithoutResult(Parent):
    """A parent whose result was dropped. The tuple holds the error, so that unpacking it does not give ``None``."""

    __slots__ = ()

    @property
    def result(self) -> NoReturn:
        raise ResultUnavailable(self.id)


def _to_parent(row: Any) -> Parent:
    if row.result_dropped:
        return _ParentWithoutResult(row.id, row.topic, JobState(row.state), ResultUnavailable(row.id), row.last_error)
    return Parent(row.id, row.topic, JobState(row.state), row.result, row.last_error)


def _unstorable(name: str, error: Exception) -> PayloadError:
    reason = str(error) if isinstance(error, PayloadError) else format_error(error)
    return PayloadError(f"step {name!r} has run, but cannot be stored: {reason}")


def _is_decided(row: Any) -> bool:
    """Return whether a row of `LOAD_MESSAGES` is a message or a timeout, and not only a wait."""
    return row is not None and row.timed_out is not None


def _parse_duration(duration: DurationLike) -> timedelta:
    try:
        return parse_bounded_duration(duration)
    except ValueError as error:
        mark_misuse(error)
        raise


def _time_left(row: Any) -> timedelta:
    elapsed: timedelta = row.now - row.created_at
    return max(timedelta(seconds=json.loads(row.value)["sleep"]) - elapsed, timedelta(0))
