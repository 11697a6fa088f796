"""What a `Queue` is made of, for the testing kit, the doctor and the dashboard.

No other module reads a queue's private attributes.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import replace
from typing import Any, Literal, Self, TypeVar, Unpack, overload
from uuid import UUID

from prometheus_client import CollectorRegistry
from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from sqlalchemy_brooq.config import CallKeywords, Config, HandlerKeywords, HandlerOptions
from sqlalchemy_brooq.db.connection import wait_for_database
from sqlalchemy_brooq.db.engines import Database, begin_read_committed
from sqlalchemy_brooq.db.schema import check_schema
from sqlalchemy_brooq.errors import LifecycleError, RegistrationError
from sqlalchemy_brooq.handlers import HandlerDecorator, Registry, TransactionalDecorator
from sqlalchemy_brooq.models import Job, validate_topic
from sqlalchemy_brooq.producer import api
from sqlalchemy_brooq.states import Enqueued, JobEvent
from sqlalchemy_brooq.telemetry.metrics import Metrics
from sqlalchemy_brooq.util.forks import register_after_fork
from sqlalchemy_brooq.worker.eventloop import run_in_thread, running_loop
from sqlalchemy_brooq.worker.executor import in_handler_of
from sqlalchemy_brooq.worker.runner import Around
from sqlalchemy_brooq.worker.signals import StopSignals, work
from sqlalchemy_brooq.worker.worker import Health, StopReport, Worker

# The `Queue`: registers handlers, enqueues jobs in transactions of its own, and runs the worker of this process.
#
# It decides which of its methods may be called before, during and after the run of the worker. Other modules do the
# work:
# `registry` keeps the handlers, `database` the engines, and `worker` runs the jobs. Creating a queue connects to no
# database and starts no thread.


Function = TypeVar("Function", bound=Callable[..., Any])


class Queue:
    """A queue in the database of *engine*: its handlers, and the worker that runs them in this process.

    Args:
        engine: The consumer's ``Engine`` or ``AsyncEngine`` on PostgreSQL.
        config: The settings; ``Config()`` by default.
        session_factory: Makes the sessions of transactional handlers and of `begin`: a ``sessionmaker`` with an
            ``Engine``, an ``async_sessionmaker`` with an ``AsyncEngine``.
        around: Called before each handler; returns a context manager that is entered around it, such as Flask's
            ``app.app_context``.
        registry: The prometheus_client registry for the metrics; the global one by default.
        worker_engine: A psycopg ``Engine`` for the worker's own connections. It is needed only if *engine* is an
            ``AsyncEngine`` or has another driver, and its URL alone is not enough to connect: by default an engine is
            made from the URL, without the ``connect_args`` and event listeners of *engine*.

    Raises:
        TypeError: *engine* is not an ``Engine`` or ``AsyncEngine``, or not on PostgreSQL.
    """

    def __init__(
        self,
        engine: Engine | AsyncEngine,
        config: Config | None = None,
        *,
        session_factory: Callable[[], Any] | None = None,
        around: Around | None = None,
        registry: CollectorRegistry | None = None,
        worker_engine: Engine | None = None,
    ) -> None:
        self.database = Database(engine, session_factory, worker_engine)
        self.handler_registry = Registry(has_async_engine=isinstance(engine, AsyncEngine))
        self.around = around
        self.config = config if config is not None else Config()
        self.metrics = Metrics(registry)
        self.metrics.count_enqueued(api.subscribe)
        self._lifecycle = threading.Lock()
        self._worker: Worker | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._unsubscribe: Callable[[], None] = lambda: None
        self._closed = False
        register_after_fork(self._forked)

    def __repr__(self) -> str:
        state = "closed" if self._closed else "running" if self._worker else "idle"
        return f"<Queue {state} serving {', '.join(sorted(self.topics)) or 'no topic'}>"

    # -- handlers

    @property
    def topics(self) -> frozenset[str]:
        """The topics that have a handler in this queue."""
        return frozenset(self.handler_registry.handlers)

    @overload
    def handler(
        self, topic: str, *, transactional: Literal[False] = False, **options: Unpack[CallKeywords]
    ) -> HandlerDecorator: ...
    @overload
    def handler(
        self, topic: str, *, transactional: Literal[True], **options: Unpack[CallKeywords]
    ) -> TransactionalDecorator: ...
    @overload
    def handler(self, topic: str, **options: Unpack[HandlerKeywords]) -> Callable[[Function], Function]: ...
    def handler(self, topic: str, **options: Any) -> Callable[[Any], Any]:
        """Decorate a function, ``def`` or ``async def``, as the handler of *topic*; see `register`.

        Args:
            topic: The topic to handle.
            options: The options of `HandlerOptions`, as keywords.

        Raises:
            ConfigError: An option is refused.
            RegistrationError: As for `register`.
        """
        if not isinstance(topic, str):
            name = getattr(topic, "__name__", "function")
            raise RegistrationError(f'write @queue.handler("topic") above {name}, with the topic that it handles')
        resolved = HandlerOptions(**options)

        def register(function: Function) -> Function:
            self.register(topic, function, resolved)
            return function

        return register

    def register(self, topic: str, function: Callable[..., Any], options: HandlerOptions | None = None) -> None:
        """Make *function* the handler of *topic*.

        The function is called with the `Claim`. With the option ``transactional`` it also gets a session. If a
        parameter after the claim is annotated with a dataclass, a TypedDict, a msgspec Struct or a pydantic model, it
        gets the payload as an object of that type.

        Args:
            topic: The topic to handle: 1 to 255 characters of ``a-z 0-9 . - _``, beginning with a letter or digit.
            function: A ``def`` or ``async def`` function. Its return value is stored if ``keep_result`` is set.
            options: Options for this handler. An option that is not given is taken from the queue's settings.

        Raises:
            InvalidJob: The topic is not valid.
            ConfigError: An option contradicts the queue's settings.
            RegistrationError: The topic has a handler already, the queue was started, or the function can't be called
                like that.
        """
        validate_topic(topic)
        with self._lifecycle:
            if self._was_started():
                raise RegistrationError(f"handler for {topic!r} refused: register handlers before start()")
            self.handler_registry.add(topic, function, options or HandlerOptions(), self.config)

    def on(self, event: str, callback: Callable[[JobEvent], object]) -> None:
        """Call *callback* with a `JobEvent` after each *event* of a job of this queue's worker.

        Callbacks run one after the other on a separate thread, so they don't delay jobs. Exceptions are logged. If
        callbacks are too slow, events are dropped: use them for alerts and statistics, not for work that must be done.

        Args:
            event: ``"JobClaimed"``, ``"JobDone"``, ``"JobFailed"``, ``"JobDead"``, ``"JobCanceled"`` or
                ``"JobRequeued"``.
            callback: A function that is not ``async``.

        Raises:
            RegistrationError: There is no such event, the queue was started, or *callback* can't be called.
        """
        with self._lifecycle:
            if self._was_started():
                raise RegistrationError(f"callback for {event} refused: register callbacks before start()")
            self.handler_registry.add_callback(event, callback)

    def reconfigure(self, **settings: Any) -> None:
        """Change settings before the queue is started. Options that a handler has set for itself stay as they are.

        ``brooq-worker run`` uses it for its options and for the environment.

        Args:
            settings: Settings as for `Config`. A setting that is not given stays as it is.

        Raises:
            ConfigError: A setting is refused, or contradicts a handler's options; nothing was changed.
            LifecycleError: The queue was started or closed.
        """
        with self._lifecycle:
            if self._was_started():
                raise LifecycleError("reconfigure() came too late: change settings before start()")
            config = replace(self.config, **settings)
            self.handler_registry.reconfigure(config)
            self.config = config

    # -- enqueuing in transactions of their own

    def begin(self) -> AbstractContextManager[Session]:
        """Return a context manager that lends a session in a transaction, to enqueue jobs together with other
        writes.

        The transaction commits at the end of the block, and rolls back if the block raises. The session comes from the
        queue's ``session_factory``, if it has one.

        Raises:
            LifecycleError: The queue has an ``AsyncEngine``: use `abegin`.
        """
        return self.database.begin()

    def abegin(self) -> AbstractAsyncContextManager[AsyncSession]:
        """`begin` for a queue with an ``AsyncEngine``; raises `LifecycleError` for others."""
        return self.database.abegin()

    def enqueue(self, job: Job) -> Enqueued:
        """Enqueue *job* in a transaction of its own.

        The object does not become part of a session. Its ``id`` is that of the row afterwards.

        Raises:
            InvalidJob: The job is not valid; no SQL was sent.
            LifecycleError: The queue has an ``AsyncEngine``: use `aenqueue`.
        """
        with self.database.plain("enqueue", "aenqueue").connect() as connection:
            return api.enqueue_and_commit(connection, job)

    def cancel(self, job_id: UUID | str) -> bool:
        """Cancel the job *job_id* in a transaction of its own.

        Returns:
            Whether this call canceled it; False if it was done, dead or canceled already.

        Raises:
            JobNotFound: There is no such job.
            InvalidJob: *job_id* is not a UUID, nor the text of one.
            LifecycleError: The queue has an ``AsyncEngine``: use `acancel`.
        """
        with Session(self.database.plain("cancel", "acancel")) as session, session.begin():
            begin_read_committed(session)
            return api.cancel(session, job_id)

    async def aenqueue(self, job: Job) -> Enqueued:
        """`enqueue` for a queue with an ``AsyncEngine``."""
        async with self.database.require_async("aenqueue", "enqueue").connect() as connection:
            return await connection.run_sync(api.enqueue_and_commit, job)

    async def acancel(self, job_id: UUID | str) -> bool:
        """`cancel` for a queue with an ``AsyncEngine``."""
        async with AsyncSession(self.database.require_async("acancel", "cancel")) as session, session.begin():
            await session.run_sync(begin_read_committed)
            return await api.acancel(session, job_id)

    # -- the worker of this process

    def start(self) -> None:
        """Start the worker, and return once it has connected and checked the schema.

        If it is called in a running event loop, ``async def`` handlers run in that loop.

        Raises:
            SchemaMismatch: The table is missing, or not of the revision that this version needs.
            LifecycleError: The queue is running or closed.
        """
        self._start(running_loop())

    async def astart(self) -> None:
        """`start`, without blocking the running loop. If it is canceled, it first stops what has started."""
        loop = asyncio.get_running_loop()
        starting = asyncio.ensure_future(run_in_thread(lambda: self._start(loop)))
        try:
            await asyncio.shield(starting)
        except asyncio.CancelledError:
            with contextlib.suppress(Exception):  # if the start has failed, there is nothing to stop
                await starting
                await self.astop()
            raise

    def stop(self) -> StopReport | None:
        """Stop claiming, wait for running handlers for up to ``shutdown_grace``, interrupt the others, and end the
        worker.

        The job of a handler that ignores its interruption runs again once its lease has expired.

        Returns:
            What was left behind; ``None`` if no worker was running.

        Raises:
            LifecycleError: It was called in the event loop that the handlers run in, where you have to await `astop`;
                or by a handler, for which it would wait forever.
        """
        self._refuse_to_wait_for_itself()
        with self._lifecycle:
            return self._stop()

    async def astop(self) -> StopReport | None:
        """`stop`, without blocking the running loop."""
        return await run_in_thread(self.stop)

    def close(self) -> None:
        """Stop the worker, and close the queue's own connections. The queue can't be started again.

        The engine that you gave to the queue stays open.
        """
        self._refuse_to_wait_for_itself()
        with self._lifecycle:
            self._closed = True
            try:
                self._stop()
            finally:
                self.database.close()

    async def aclose(self) -> None:
        """`close`, without blocking the running loop."""
        await run_in_thread(self.close)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        await self.astart()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    def run(self, *, ready: Callable[[], None] | None = None, signals: StopSignals | None = None) -> StopReport:
        """Start the worker, wait for SIGINT or SIGTERM, and stop it. Must be called in the main thread.

        A second signal ends the grace period at once. The previous signal handlers are restored afterwards. If the
        server can't be reached yet, it waits; an error such as a wrong password is raised. It also ends if hung
        handlers have taken all slots, so that a supervisor can restart the process.

        Args:
            ready: Called once the worker has started.
            signals: Where the signals come from, if not simply from SIGINT and SIGTERM.

        Returns:
            What was left behind. Its ``clean`` is true if that is nothing.

        Raises:
            SchemaMismatch: The table is missing, or not of the revision that this version needs.
            LifecycleError: It was not called in the main thread, or the queue is running or closed.
        """
        # Before we take over the signals: while it waits for the server, they still end the process.
        wait_for_database(self.worker_engine(), check_schema)
        with signals or StopSignals() as heard:
            return work(self, heard, force_stop=self._hurry, ready=ready)

    def health(self) -> Health | None:
        """Return the health of the worker; ``None`` if no worker is running."""
        worker = self._worker
        return worker.health() if worker is not None else None

    def _was_started(self) -> bool:
        return self._worker is not None or self._closed

    def _forked(self) -> None:
        """Reset the queue in a forked child process: the worker and its connections belong to the parent."""
        self._lifecycle = threading.Lock()
        worker, self._worker, self._loop = self._worker, None, None
        if worker is not None:
            worker.detach_after_fork()
        self.database.detach_after_fork()

    def _hurry(self) -> None:
        worker = self._worker
        if worker is not None:
            worker.force_stop()

    def _start(self, loop: asyncio.AbstractEventLoop | None) -> None:
        with self._lifecycle:
            if self._closed:
                raise LifecycleError("this queue was closed: build another one")
            if self._worker is not None:
                raise LifecycleError("this queue is running already")
            self.database.check_pool()
            registry = self.handler_registry
            worker = Worker(
                self.database,
                self.config,
                registry.handlers,
                self.metrics,
                loop=loop,
                around=self.around,
                callbacks=registry.callbacks,
            )
            with self.database.connecting():
                worker.start()
            self._worker, self._loop = worker, loop
            self.metrics.workers(self.config.workers)
            self.metrics.init_topics(self.topics)
            self._unsubscribe = api.subscribe(self._enqueued)

    def _refuse_to_wait_for_itself(self) -> None:
        if self._loop is not None and running_loop() is self._loop:
            raise LifecycleError("stop() would block the loop that the handlers run in: use `await queue.astop()`")
        worker = self._worker
        if worker is not None and in_handler_of(worker.name):
            raise LifecycleError("stop() in a handler would wait for that handler: let another thread stop the queue")

    def _stop(self) -> StopReport | None:
        worker = self._worker
        if worker is None:
            return None
        self._unsubscribe()
        try:
            return worker.stop(self.config.shutdown_grace.total_seconds())
        finally:
            # Not earlier: `health` has to answer while the worker waits for its handlers.
            self._worker = self._loop = None
            self.metrics.workers(-self.config.workers)

    def _enqueued(self, note: api.CommittedChanges) -> None:
        """Wake the worker for what a transaction of this process has committed: new jobs, or cancels of its own
        jobs.
        """
        worker = self._worker
        if worker is None:
            return
        if not self.handler_registry.handlers.keys().isdisjoint(note.topics):
            worker.hint()
        if worker.name in note.holders:
            worker.look_at_leases()

    def worker_engine(self) -> Engine:
        """Return the psycopg engine that the worker connects with."""
        return self.database.worker_engine(plain=self.config.wakeup == "poll")
