"""The `Queue` facade: registers handlers, enqueues jobs and runs the worker of this process."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, Self, TypeVar, Unpack, overload
from uuid import UUID

from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from sqlalchemy_brooq.admin.checks import check_startup
from sqlalchemy_brooq.config import CallKeywords, Config, HandlerKeywords, HandlerOptions
from sqlalchemy_brooq.db.connection import check_out, short_transaction
from sqlalchemy_brooq.db.engines import Database, begin_read_committed, is_factory_of, sync_engine
from sqlalchemy_brooq.db.schema import translated_schema
from sqlalchemy_brooq.errors import LifecycleError, RegistrationError
from sqlalchemy_brooq.handlers import TASK_HINT, HandlerDecorator, Registry, TransactionalDecorator, qualified_name
from sqlalchemy_brooq.models import Job, use_tables, validate_topic
from sqlalchemy_brooq.producer import api, notify
from sqlalchemy_brooq.runtime import QueueGroup
from sqlalchemy_brooq.schedules import Schedule
from sqlalchemy_brooq.states import Enqueued, JobEvent
from sqlalchemy_brooq.tasks import P, R, Task, TaskDecorator, TaskKeywords, TransactionalTaskDecorator, tick_keywords
from sqlalchemy_brooq.telemetry.metrics import Metrics
from sqlalchemy_brooq.tracing import untraced
from sqlalchemy_brooq.util.compat import greenlet_spawn
from sqlalchemy_brooq.util.durations import DurationLike
from sqlalchemy_brooq.util.forks import register_after_fork
from sqlalchemy_brooq.util.log import late_logger
from sqlalchemy_brooq.util.platforms import require_native_threads
from sqlalchemy_brooq.worker.autostop import RunOptions
from sqlalchemy_brooq.worker.eventloop import run_in_thread, running_loop
from sqlalchemy_brooq.worker.executor import in_handler_of
from sqlalchemy_brooq.worker.signals import StopSignals
from sqlalchemy_brooq.worker.worker import Health, StopReport, Worker

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry

Function = TypeVar("Function", bound=Callable[..., Any])


class Queue:
    """A job queue in the database of *engine*. Creating one opens no connection and starts no thread.

    Args:
        engine: The application's ``Engine`` or ``AsyncEngine``. Enqueuing and running jobs require PostgreSQL. Omit it
            to declare tasks before the engine exists, and call `bind` later.
        config: The settings; ``Config()`` by default.
        session_factory: Creates the sessions for transactional handlers and `begin`: a ``sessionmaker`` for an
            ``Engine``, an ``async_sessionmaker`` for an ``AsyncEngine``, or a session class. By default, sessions have
            the class with which transactional handlers annotate them, such as SQLModel's ``Session``.
        registry: The prometheus_client registry for the metrics; the global one by default.
        worker_engine: A psycopg ``Engine`` for the worker's private connections. If *engine* is async or uses another
            driver, the default copies its URL, ``connect_args`` and event listeners; starting raises `LifecycleError`
            if psycopg cannot use one of them.

    Raises:
        TypeError: *engine* is not an ``Engine`` or ``AsyncEngine``, or *session_factory* is for the other kind.
    """

    def __init__(
        self,
        engine: Engine | AsyncEngine | None = None,
        config: Config | None = None,
        *,
        session_factory: Callable[[], Any] | None = None,
        registry: CollectorRegistry | None = None,
        worker_engine: Engine | None = None,
    ) -> None:
        self._database: Database | None = None
        # Given together with an engine, these two belong to it, and must not carry over to the next one.
        self._session_factory, self._worker_engine = (None, None) if engine else (session_factory, worker_engine)
        self.handler_registry = Registry()  # internal, for the test helpers and the commands
        self.config = config if config is not None else Config()
        self.metrics = Metrics(registry)
        self.metrics.count_enqueued(notify.subscribe)
        self._lock = threading.Lock()
        self._worker: Worker | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._unsubscribe: Callable[[], object] = lambda: None
        self._closed = False
        self.last_report = StopReport(0, 0)  # internal: what `run` returns if the application has called `stop`
        register_after_fork(self._reset_after_fork)
        if engine is not None:
            self.bind(engine, session_factory=session_factory, worker_engine=worker_engine)

    def __repr__(self) -> str:
        state = "closed" if self._closed else "running" if self._worker else "idle" if self.is_bound else "unbound"
        return f"<Queue {state} serving {', '.join(sorted(self.topics)) or 'no topic'}>"

    # -- the database

    def bind(
        self,
        engine: Engine | AsyncEngine,
        config: Config | None = None,
        *,
        session_factory: Callable[[], Any] | None = None,
        registry: CollectorRegistry | None = None,
        worker_engine: Engine | None = None,
    ) -> None:
        """Use the database of *engine*. The arguments are those of `Queue`. No connection is opened.

        A queue that is not running can be bound again, for example to the application of each test; that also reopens
        a closed queue. Omitted arguments keep their values, except for a *session_factory* or *worker_engine* that was
        given together with an earlier engine. After an error, nothing has changed.

        Raises:
            TypeError: *engine* is not an ``Engine`` or ``AsyncEngine``, or *session_factory* is for the other kind.
            LifecycleError: The queue is running.
            RegistrationError: A transactional handler is async and the engine is not, or the reverse.
            ConfigError: *config* conflicts with the options of a handler.
        """
        session_factory, worker_engine = session_factory or self._session_factory, worker_engine or self._worker_engine
        database = Database(engine, session_factory, worker_engine, self.handler_registry.session_classes)
        with self._lock:
            if self._worker is not None:
                raise LifecycleError("cannot bind a running queue: call stop() first")
            self.handler_registry.bind(config or self.config, has_async_engine=isinstance(engine, AsyncEngine))
            if self._database is not None:
                self._database.close()
            self._database, self.config, self._closed = database, config or self.config, False
            if registry is not None:
                self.metrics = Metrics(registry)
                self.metrics.count_enqueued(notify.subscribe)

    def copy(self, engine: Engine | AsyncEngine, config: Config | None = None, **options: Any) -> Queue:
        """Return a queue for another shard or schema. The arguments and errors are those of `bind`.

        It has this queue's settings, and the tasks, handlers, schedules, middleware and callbacks registered so far.
        A *session_factory* or *worker_engine* is not copied, because it may connect to this queue's database.
        """
        queue = Queue(None, self.config, registry=self.metrics.chosen_registry)
        queue.handler_registry = self.handler_registry.copy()
        queue.bind(engine, config, **options)
        return queue

    @property
    def is_bound(self) -> bool:
        """Whether the queue has an engine."""
        return self._database is not None

    def needs_async_engine(self) -> bool:
        """Return whether the handlers or the session factory require an ``AsyncEngine``.

        :meta private:
        """
        return is_factory_of(self._session_factory, AsyncSession) or any(
            handler.is_async and handler.options.transactional for handler in self.handler_registry.handlers.values()
        )

    @property
    def database(self) -> Database:
        """The engines and sessions of the queue. Raises `LifecycleError` if it is not bound.

        :meta private:
        """
        if self._database is None:
            raise LifecycleError("the queue has no database: call queue.bind(engine) first")
        return self._database

    # -- handlers

    @property
    def topics(self) -> frozenset[str]:
        """The topics that have a handler in this queue."""
        return frozenset(self.handler_registry.handlers)

    @overload
    def task(self, topic: Callable[P, R], /, **options: Unpack[TaskKeywords]) -> Task[P, R]: ...
    @overload
    def task(
        self, topic: str | None = None, *, transactional: Literal[False] = False, **options: Unpack[TaskKeywords]
    ) -> TaskDecorator: ...
    @overload
    def task(
        self, topic: str | None = None, *, transactional: Literal[True], **options: Unpack[TaskKeywords]
    ) -> TransactionalTaskDecorator: ...
    def task(self, topic: Any = None, **options: Any) -> Any:
        """Decorate a function, ``def`` or ``async def``, as a `Task`. The parentheses are optional.

        The payload is a JSON object of the function's arguments, which the worker converts back by their annotations.
        A ``transactional`` task takes the session first. A return value other than ``None`` is stored, unless
        ``keep_result`` is false.

        Args:
            topic: By default the function's name in lower case, without leading underscores.
            options: The options of `HandlerOptions`, and defaults for the keywords of `Job`, except ``available_at``,
                ``headers``, ``depends_on`` and ``after``. A key is a format string over the arguments, such as
                ``"{account_id}"``.

        Raises:
            InvalidJob: The topic is invalid.
            ConfigError: An option or a default is invalid.
            RegistrationError: The topic already has a handler, the queue was started, or the function has ``*args`` or
                a parameter whose type cannot be loaded from JSON. A periodic task has required arguments, or a key
                that merges duplicates, such as ``idempotency_key``.
        """
        if callable(topic):
            return self.task(**options)(topic)

        def register(function: Callable[P, R]) -> Task[P, R]:
            with _logging_invalid(function):
                task = Task(function, topic, options)
            with self._registering(f"the handler for {task.topic!r}") as registry:
                handler = task.parameters.make_handler()
                registry.add(task.topic, handler, task.options, self.config, is_task=True, **tick_keywords(task))
            return task

        return register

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
            ConfigError: An option is invalid.
            RegistrationError: As for `register`.
        """
        if not isinstance(topic, str):
            name = getattr(topic, "__name__", "function")
            raise RegistrationError(f'the decorator of {name} needs a topic: use @queue.handler("topic"); {TASK_HINT}')
        resolved = HandlerOptions(**options)

        def register(function: Function) -> Function:
            self.register(topic, function, resolved)
            return function

        return register

    def register(
        self,
        topic: str,
        function: Callable[..., Any],
        options: HandlerOptions | None = None,
        **keywords: Unpack[HandlerKeywords],
    ) -> None:
        """Register *function* as the handler of *topic*.

        The function is called with the `Claim`. With the option ``transactional`` it also gets a session. If a
        parameter after the claim is annotated with a dataclass, a TypedDict, a msgspec Struct or a pydantic model, it
        gets the payload as an object of that type.

        Args:
            topic: The topic to handle: 1 to 255 characters of ``a-z 0-9 . - _``, beginning with a letter or digit.
            function: A ``def`` or ``async def`` function. Its return value is stored if ``keep_result`` is set.
            options: Options for this handler. Omitted options default to the queue's settings.
            keywords: Options as keywords. They override *options*.

        Raises:
            InvalidJob: The topic is invalid.
            ConfigError: An option is invalid, or conflicts with the queue's settings.
            RegistrationError: The topic already has a handler, the queue was started, or the function has an
                unsupported signature.
        """
        with _logging_invalid(function):
            topic, options = validate_topic(topic), replace(options or HandlerOptions(), **keywords)
        with self._registering(f"the handler for {topic!r}") as registry:
            registry.add(topic, function, options, self.config, is_task=False)

    def schedule(self, schedule: Schedule) -> None:
        """Declare *schedule* in code: this queue's workers write its row and fire it, for as long as they declare it.

        Its values are copied. Its ``paused`` applies only when the row is created.

        Raises:
            RegistrationError: The queue already has a schedule with this name, or was started.
        """
        with self._registering(f"schedule {schedule.name!r}") as registry:
            registry.add_schedule(schedule, {})

    @overload
    def middleware(self, function: Function, /, *, topics: str = "*", outermost: bool = False) -> Function: ...
    @overload
    def middleware(self, /, *, topics: str = "*", outermost: bool = False) -> Callable[[Function], Function]: ...
    def middleware(self, function: Any = None, /, *, topics: str = "*", outermost: bool = False) -> Any:
        """Decorate a generator function that wraps each attempt. The first one registered is outermost.

        It runs in the handler's thread or asyncio task, outside the transaction of a transactional handler. The
        handler's exception is raised at the ``yield``. Middleware can replace it, unless it is an interruption or a
        sleep, but cannot suppress it.

        Args:
            function: Takes the `Claim` and yields once. An async generator can only wrap async handlers. Registering
                it again for the same *topics* has no effect.
            topics: A shell-style pattern, such as ``"mail.*"``.
            outermost: Wrap the middleware that is already registered, as integrations do.

        Raises:
            RegistrationError: *function* is not such a generator, it is async and matches a sync handler, or the queue
                was started.
        """
        if function is None:
            return partial(self.middleware, topics=topics, outermost=outermost)
        with self._registering("middleware") as registry:
            registry.add_middleware(function, topics, outermost=outermost)
        return function

    def on(self, event: str, callback: Callable[[JobEvent], object]) -> None:
        """Call *callback* with a `JobEvent` whenever *event* occurs in this queue's worker.

        Callbacks run sequentially on a separate thread, so they do not delay jobs. Exceptions are logged. Events are
        dropped if callbacks fall behind, so use them for alerts and statistics, not for required work.

        Args:
            event: ``"JobClaimed"``, ``"JobDone"``, ``"JobFailed"``, ``"JobDead"``, ``"JobCanceled"`` or
                ``"JobRequeued"``.
            callback: A sync function.

        Raises:
            RegistrationError: The event is unknown, the queue was started, or *callback* is not a sync callable.
        """
        with self._registering(f"the callback for {event}") as registry:
            registry.add_callback(event, callback)

    def reconfigure(self, **settings: Any) -> None:
        """Change settings before the queue is started. Options set on individual handlers are kept.

        Args:
            settings: Keyword arguments of `Config`. Omitted settings keep their values.

        Raises:
            ConfigError: A setting is invalid or conflicts with a handler's options. Nothing was changed.
            LifecycleError: The queue was started or closed.
        """
        with self._lock:
            if self._was_started():
                raise LifecycleError("reconfigure() must be called before start()")
            config = replace(self.config, **settings)
            self.handler_registry.reconfigure(config)
            self.config = config

    # -- enqueuing

    def begin(self) -> AbstractContextManager[Session]:
        """Return a context manager that yields a session, for enqueuing jobs atomically with other writes.

        The transaction commits at the end of the block, or rolls back if the block raises. The session comes from the
        queue's ``session_factory``, if it has one.

        Raises:
            LifecycleError: The queue has an ``AsyncEngine``: use `abegin`.
        """
        return self.database.begin()

    def abegin(self) -> AbstractAsyncContextManager[AsyncSession]:
        """`begin` for a queue with an ``AsyncEngine``; raises `LifecycleError` for others."""
        return self.database.abegin()

    def enqueue(self, job: Job) -> Enqueued:
        """Enqueue *job* in its own transaction.

        The object is not added to a session. Its ``id`` is set to that of the row.

        Raises:
            InvalidJob: The job is invalid; no SQL was sent.
            LifecycleError: The queue has an ``AsyncEngine``: use `aenqueue`.
        """
        return _enqueue(self.database.require_sync("enqueue", "aenqueue"), job)

    def cancel(self, job_id: UUID | str) -> bool:
        """Cancel the job *job_id* in its own transaction.

        Returns:
            Whether this call canceled it; False if it was already done, dead or canceled.

        Raises:
            JobNotFound: There is no such job.
            InvalidJob: *job_id* is not a UUID or a UUID string.
            LifecycleError: The queue has an ``AsyncEngine``: use `acancel`.
        """
        return _cancel(self.database.require_sync("cancel", "acancel"), job_id)

    async def aenqueue(self, job: Job) -> Enqueued:
        """`enqueue` for a queue with an ``AsyncEngine``."""
        return await greenlet_spawn(_enqueue, self.database.require_async("aenqueue", "enqueue").sync_engine, job)

    async def acancel(self, job_id: UUID | str) -> bool:
        """`cancel` for a queue with an ``AsyncEngine``."""
        return await greenlet_spawn(_cancel, self.database.require_async("acancel", "cancel").sync_engine, job_id)

    def result(self, job_id: UUID | str, timeout: DurationLike = "30s") -> Any:
        """Wait until a job is done, through any retries, and return its JSON result (``None`` without ``keep_result``).

        This polls at intervals of 5 to 500 ms, and holds no connection in between. The job may run in any worker.

        Args:
            job_id: The id of a committed job.
            timeout: A ``timedelta``, or a string such as ``"30s"``.

        Raises:
            JobUnsuccessful: The job is dead or canceled.
            ResultUnavailable: The job is done, but its return value could not be stored.
            JobNotFound: There is no such job, or it is not committed yet.
            TimeoutError: The job has not ended in time. It is not canceled.
            LifecycleError: The queue has an ``AsyncEngine``: use `aresult`.
        """
        poller = api.ResultPoller(self.database.require_sync("result", "aresult"), job_id, timeout)
        while (delay := poller.poll()) is not None:
            time.sleep(delay)
        return poller.result

    async def aresult(self, job_id: UUID | str, timeout: DurationLike = "30s") -> Any:  # noqa: ASYNC109
        """Like `result`, without blocking the event loop, for either kind of engine."""
        engine = self.database.engine
        poller = api.ResultPoller(sync_engine(engine), job_id, timeout)
        run: Any = greenlet_spawn if isinstance(engine, AsyncEngine) else asyncio.to_thread
        while (delay := await run(poller.poll)) is not None:  # noqa: ASYNC110
            await asyncio.sleep(delay)
        return poller.result

    # -- running the worker

    def start(self) -> None:
        """Start the worker, and return once it has connected and checked the schema.

        If it is called in a running event loop, ``async def`` handlers run in that loop.

        Raises:
            SchemaMismatch: The table is missing or has an incompatible revision.
            LifecycleError: The queue is running or closed, needs a ``worker_engine``, or gevent or eventlet has
                patched threading; its sessions are registered with zope.sqlalchemy; or the database is not PostgreSQL.
        """
        self.start_worker(running_loop())

    async def astart(self) -> None:
        """`start` without blocking the event loop. If the call is canceled, the worker is stopped again."""
        require_native_threads()
        loop = asyncio.get_running_loop()
        starting = asyncio.ensure_future(run_in_thread(lambda: self.start_worker(loop)))
        try:
            await asyncio.shield(starting)
        except asyncio.CancelledError:
            with contextlib.suppress(Exception):  # a failed start leaves nothing to stop
                await starting
                await self.astop()
            raise

    def stop(self) -> StopReport | None:
        """Stop the worker gracefully.

        Running handlers have ``shutdown_grace`` to finish, and are then interrupted. If a handler ignores the
        interruption, its job runs again after its lease expires.

        Returns:
            A report of unfinished work, or ``None`` if no worker was running.

        Raises:
            LifecycleError: It was called from a handler, or in the handlers' event loop (await `astop` there).
        """
        self._check_deadlock()
        with self._lock:
            return self._stop()

    async def astop(self) -> StopReport | None:
        """`stop` without blocking the event loop."""
        return await run_in_thread(self.stop)

    def close(self) -> None:
        """Stop the worker and close the queue's own connections. Only `bind` lets the queue start again.

        The application's engine stays open.
        """
        self._check_deadlock()
        with self._lock:
            self._closed = True
            try:
                self._stop()
            finally:
                if self._database is not None:
                    self._database.close()

    async def aclose(self) -> None:
        """`close` without blocking the event loop."""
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

    def run(self, *, ready: Callable[[], None] | None = None) -> StopReport:
        """Run the worker until SIGINT or SIGTERM. Must be called in the main thread.

        A second signal cuts the grace period short. The previous signal handlers are restored afterwards. If the
        server is unreachable, this waits for it; errors such as a wrong password are raised. The worker also stops if
        hung handlers occupy all slots, so that a supervisor can restart the process.

        Args:
            ready: Called once the worker has started.

        Returns:
            A report of unfinished work.

        Raises:
            SchemaMismatch: The table is missing or has an incompatible revision.
            LifecycleError: It was not called in the main thread, or the queue is running or closed. Or the worker has
                stopped, because its login was rejected for a whole ``lease`` or a hung handler blocked the event loop.
        """
        return QueueGroup({self: ""}).run(RunOptions(), ready, StopSignals())

    def health(self) -> Health | None:
        """Return the health of the worker; ``None`` if no worker is running."""
        worker = self._worker
        return worker.health() if worker is not None else None

    def worker_engine(self) -> Engine:
        """Return the psycopg engine that the worker connects with.

        :meta private:
        """
        return self.database.worker_engine(pooler_mode=self.config.wakeup == "poll")

    def start_worker(
        self, loop: asyncio.AbstractEventLoop | None, options: RunOptions | None = None, *, checked: bool = False
    ) -> Worker:
        """`start`, with async handlers in *loop*. If the caller has *checked* the database, this does not wait for it.

        :meta private:
        """
        with self._lock:
            if self._closed:
                raise LifecycleError("the queue is closed; create a new one")
            if self._worker is not None:
                raise LifecycleError("the queue is already running")
            require_native_threads()
            use_tables(self.database.engine.dialect)
            self.database.check_pool()
            self.database.check_sessions(has_transactional=self.handler_registry.has_transactional)
            if not checked:
                with (
                    untraced(),
                    self.database.explain_connect_errors(),
                    short_transaction(self.worker_engine()) as connection,
                ):
                    check_startup(connection)
            handlers, callbacks = self.handler_registry.handlers, self.handler_registry.callbacks
            worker = Worker(
                self.database,
                self.config,
                handlers,
                self.metrics,
                loop=loop,
                callbacks=callbacks,
                options=options,
                schedules=self.handler_registry.schedules,
            )
            worker.start()
            self._worker, self._loop = worker, loop
            self.metrics.workers.inc(self.config.workers)
            self.metrics.init_topics(self.topics)
            self._unsubscribe = notify.subscribe(self._on_commit)
            return worker

    @contextlib.contextmanager
    def _registering(self, what: str) -> Iterator[Registry]:
        with self._lock:
            if self._was_started():
                raise RegistrationError(f"{what} must be registered before start()")
            yield self.handler_registry

    def _was_started(self) -> bool:
        return self._worker is not None or self._closed

    def _reset_after_fork(self) -> None:
        """Reset the queue in a forked child process: the worker and its connections belong to the parent."""
        self._lock = threading.Lock()
        worker, self._worker, self._loop = self._worker, None, None
        if worker is not None:
            worker.detach_after_fork()
        if self._database is not None:
            self._database.detach_after_fork()

    def _check_deadlock(self) -> None:
        if self._loop is not None and running_loop() is self._loop:
            raise LifecycleError("stop() would block the handlers' event loop; use `await queue.astop()`")
        worker = self._worker
        if worker is not None and in_handler_of(worker.name):
            raise LifecycleError("stop() in a handler would deadlock; stop the queue from another thread")

    def _stop(self) -> StopReport | None:
        worker = self._worker
        if worker is None:
            return None
        self._unsubscribe()
        try:
            self.last_report = worker.stop()
            return self.last_report
        finally:
            # Only now, because health() must keep working while the handlers drain.
            self._worker = self._loop = None
            self.metrics.workers.dec(self.config.workers)
            self.database.close()  # idle connections; the engine stays usable

    def _on_commit(self, changes: notify.JobChanges, schema: str | None) -> None:
        """Wake the worker when a transaction in this process has enqueued or canceled jobs."""
        worker = self._worker
        if worker is None or schema != translated_schema(sync_engine(self.database.engine)):
            return
        if not self.handler_registry.handlers.keys().isdisjoint(changes.topics):
            worker.check_for_jobs(changes.topics)
        if changes.has_blocked:
            worker.check_blocked()
        if worker.name in changes.holders:
            worker.check_leases()


@contextlib.contextmanager
def _logging_invalid(function: Callable[..., Any]) -> Iterator[None]:
    """Log a ``ValueError``, such as the `InvalidJob` for a topic. Import scanners such as venusian ignore it."""
    try:
        yield
    except ValueError as error:
        late_logger(__name__).error("could not register %s: %s", qualified_name(function), error)
        raise


def _enqueue(engine: Engine, job: Job) -> Enqueued:
    with check_out(engine) as connection:
        return api.enqueue_and_commit(connection, job)


def _cancel(engine: Engine, job_id: UUID | str) -> bool:
    with check_out(engine) as connection, Session(connection) as session, session.begin():
        begin_read_committed(session)
        return api.cancel(session, job_id)
