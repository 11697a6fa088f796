"""Durable steps and sleeps, as offered by `Claim.step` and `Claim.sleep`.

A sleep is a step whose value is its duration. It ends that long after its row was created, whatever happens to the
attempt: after a crash, the next attempt sleeps for the time that remains.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import timedelta
from functools import partial
from typing import Any, Final, NoReturn

from sqlalchemy.exc import DBAPIError

from sqlalchemy_brooq.db.connection import reconnect_delays
from sqlalchemy_brooq.db.errors import DATA_EXCEPTION, format_error, is_transient, sqlstate
from sqlalchemy_brooq.db.sql import dependencies as dependencies_sql
from sqlalchemy_brooq.db.sql.steps import load_steps, save_step
from sqlalchemy_brooq.errors import LeaseLost, LifecycleError, PayloadError, ResultUnavailable, Suspended, mark_misuse
from sqlalchemy_brooq.states import MAX_NAME_LENGTH, JobState, Parent
from sqlalchemy_brooq.util import short_repr
from sqlalchemy_brooq.util.durations import DurationLike, parse_bounded_duration
from sqlalchemy_brooq.worker.attempt import Attempt, AttemptTracker
from sqlalchemy_brooq.worker.eventloop import running_loop
from sqlalchemy_brooq.worker.store import JobStore

LOAD_STEPS: Final = load_steps()
SAVE_STEP: Final = save_step()

RunBlocking = Callable[[Callable[[], Any]], Awaitable[Any]]

_POLL_INTERVAL: Final = 0.02
"""Seconds between checks by a sleep for the end of concurrent steps."""
_enclosing_steps: Final[ContextVar[tuple[str, ...]]] = ContextVar("brooq_steps", default=())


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
        self._used: set[str] = set()
        self._failed: set[str] = set()
        self._running: set[str] = set()
        self._remaining: dict[str, timedelta] = {}  # of the unfinished sleeps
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
        with self._enter(name):
            if self._update_sleep(name, duration):
                self._suspend()

    async def asleep(self, name: str, duration: DurationLike) -> None:
        """Implement `Claim.asleep`."""
        update = partial(self._update_sleep, name, duration)
        with self._enter(name):
            if not await self._run_blocking(update):
                return
        # Let concurrent steps finish. They could not be stored once the attempt has ended, and would run again.
        self._running.difference_update(_enclosing_steps.get())
        if self._running:
            while self._running:  # noqa: ASYNC110 - a step may run in another thread
                await asyncio.sleep(_POLL_INTERVAL)
            await self._run_blocking(update)
        self._suspend()

    def _check_blocking(self, method: str) -> None:
        if self._attempt.handler.is_async and running_loop() is not None:
            raise LifecycleError(f"claim.{method}() would block the event loop; use `await claim.a{method}()`")

    @contextmanager
    def _enter(self, name: str) -> Iterator[None]:
        if self._attempt.handler.options.transactional:
            raise LifecycleError("steps and sleeps need a handler that is not transactional")
        if not (isinstance(name, str) and 0 < len(name) <= MAX_NAME_LENGTH) or "\0" in name:
            message = f"a step name must be 1 to {MAX_NAME_LENGTH} characters, got {short_repr(name)}"
            raise mark_misuse(ValueError(message))
        if self.suspended is not None:
            raise self.suspended
        if name in self._used:
            message = f"the step name {name!r} was used twice in one attempt; in a loop, add the item's id"
            # The handler may be retrying a step whose error will not recur.
            raise mark_misuse(LifecycleError(message), repeats=name not in self._failed)
        self._used.add(name)
        self._running.add(name)
        token = _enclosing_steps.set((*_enclosing_steps.get(), name))
        try:
            yield
        except BaseException:  # including the cancellation by asyncio.timeout()
            self._failed.add(name)
            raise
        finally:
            self._running.discard(name)
            _enclosing_steps.reset(token)

    def _update_sleep(self, name: str, duration: DurationLike) -> bool:
        """Start a sleep, or look up how much of it remains. Return whether the attempt has to end."""
        stored = self._load().get(name)
        if stored and not _time_left(stored):
            return False
        value = stored.value if stored else _encode_sleep(duration)
        self._remaining[name] = _time_left(self._retry(partial(self._try_save, name, value)))
        return True

    def _suspend(self) -> NoReturn:
        self.suspended = Suspended(min(self._remaining.values()))
        raise self.suspended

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
            return self._retry(partial(self._try_save, name, value))
        except DBAPIError as error:
            if (sqlstate(error) or "").startswith(DATA_EXCEPTION):
                raise _unstorable(name, error) from None
            raise

    def _try_save(self, name: str, value: str) -> Any:
        """Return the stored row, or ``None`` if another transaction has locked the job."""
        attempt, claim, lease = self._attempt, self._claim, self._store.lease.total_seconds()
        if not attempt.given_up:
            # The heartbeat skips the job while a step locks it, which in a tight loop is most of the time.
            now = time.monotonic()
            if attempt.lease_end - now < lease / 2 and any(self._store.renew([claim])):
                attempt.lease_end = now + lease
            fence = {"id": claim.id, "worker": self._tracker.worker, "claimed_at": claim.claimed_at}
            row = next(iter(self._store.execute(SAVE_STEP, step=name, json=value, **fence)), None)
            if row is not None or any(self._store.still_held([claim])):
                return row
        self._tracker.on_lease_lost(attempt)
        raise claim.cause or LeaseLost(f"the attempt ended before step {name!r} was stored")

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


def _encode_sleep(duration: DurationLike) -> str:
    try:
        return json.dumps({"sleep": parse_bounded_duration(duration).total_seconds()})
    except ValueError as error:
        mark_misuse(error)
        raise


def _time_left(row: Any) -> timedelta:
    elapsed: timedelta = row.now - row.created_at
    return max(timedelta(seconds=json.loads(row.value)["sleep"]) - elapsed, timedelta(0))
