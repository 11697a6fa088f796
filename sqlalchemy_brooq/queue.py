"""The `Queue` facade: registers handlers, enqueues jobs and runs the worker of this process."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import replace
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Literal, Never, Self, TypeVar, Unpack, overload
from uuid import UUID
from wsgiref.types import WSGIApplication

from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from sqlalchemy_brooq.config import SETTINGS, Config, warn_about_unread_variables
from sqlalchemy_brooq.config.fields import suggest_name
from sqlalchemy_brooq.config.options import CallKeywords, HandlerKeywords, HandlerOptions
from sqlalchemy_brooq.db.connecting import check_out
from sqlalchemy_brooq.db.engines import begin_read_committed, sync_engine
from sqlalchemy_brooq.errors import LifecycleError, RegistrationError
from sqlalchemy_brooq.models import Job, validate_topic
from sqlalchemy_brooq.models.topics import HasTopic, TopicLike, topic_of
from sqlalchemy_brooq.producer import api, shards
from sqlalchemy_brooq.producer.results import ResultPoller
from sqlalchemy_brooq.runtime.group import QueueGroup, describe_health
from sqlalchemy_brooq.runtime.handlers import TASK_HINT, HandlerDecorator, TransactionalDecorator
from sqlalchemy_brooq.runtime.lifecycle import QueueState
from sqlalchemy_brooq.runtime.lifespans import validate_lifespan
from sqlalchemy_brooq.runtime.signals import StopSignals
from sqlalchemy_brooq.schedules import Schedule
from sqlalchemy_brooq.states import Enqueued
from sqlalchemy_brooq.tasks import (
    P,
    R,
    Task,
    TaskDecorator,
    TaskKeywords,
    TransactionalTask,
    TransactionalTaskDecorator,
    parameters_of,
)
from sqlalchemy_brooq.telemetry.metrics import Metrics
from sqlalchemy_brooq.telemetry.server import HealthApp
from sqlalchemy_brooq.util import describe_topics
from sqlalchemy_brooq.util.compat import greenlet_spawn
from sqlalchemy_brooq.util.durations import DurationLike
from sqlalchemy_brooq.util.log import late_logger
from sqlalchemy_brooq.util.platforms import require_native_threads
from sqlalchemy_brooq.util.signatures import (
    qualified_name,
)
from sqlalchemy_brooq.worker.execution.eventloop import run_in_thread, running_loop
from sqlalchemy_brooq.worker.options import RunOptions
from sqlalchemy_brooq.worker.worker import Health, StopReport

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
            the class with which transactional handlers annotate them, such as SQLModel's ``Session``. With a scoped
            session, transactional handlers get its current session, and `begin` a new one.
        metrics_registry: The prometheus_client registry for the metrics; the global one by default.
        worker_engine: A psycopg ``Engine`` for the worker's private connections. If *engine* is async or uses another
            driver, the default copies its URL, ``connect_args`` and event listeners; starting raises `LifecycleError`
            if psycopg cannot use one of them. If *engine* leads to a pooler, *worker_engine* only listens for new jobs.

    Raises:
        TypeError: *engine* is not an ``Engine`` or ``AsyncEngine``, or *session_factory* is for the other kind.
    """

    def __init__(
        self,
        engine: Engine | AsyncEngine | None = None,
        config: Config | None = None,
        *,
        session_factory: Callable[[], Any] | None = None,
        metrics_registry: CollectorRegistry | None = None,
        worker_engine: Engine | None = None,
        **unknown: Never,
    ) -> None:
        if unknown:
            raise _unknown_argument(min(unknown))
        config = config if config is not None else Config()
        if engine is None:
            self._state = QueueState(config, metrics_registry, session_factory, worker_engine)
        else:
            # A session_factory or worker_engine that comes with an engine must not carry over to a later bind().
            self._state = QueueState(config, metrics_registry)
            self.bind(engine, session_factory=session_factory, worker_engine=worker_engine)

    def __repr__(self) -> str:
        if self._state.is_closed:
            status = "closed"
        elif self._state.worker is not None:
            status = "running"
        else:
            status = "idle" if self.is_bound else "unbound"
        return f"<Queue {status} serving {describe_topics(self.topics)}>"

    @property
    def config(self) -> Config:
        """The queue's settings. To change them, use `bind` or `reconfigure`."""
        return self._state.config

    @property
    def metrics(self) -> Metrics:
        """The queue's Prometheus metrics."""
        return self._state.metrics

    # -- the database

    def bind(
        self,
        engine: Engine | AsyncEngine,
        config: Config | None = None,
        *,
        session_factory: Callable[[], Any] | None = None,
        metrics_registry: CollectorRegistry | None = None,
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
        self._state.bind(engine, config, session_factory, metrics_registry, worker_engine)

    def copy(self, engine: Engine | AsyncEngine, config: Config | None = None, **options: Any) -> Queue:
        """Return a queue for another shard or schema. The arguments and errors are those of `bind`.

        It has this queue's settings, and the tasks, handlers, schedules, middleware and lifespans registered so far.
        A *session_factory* or *worker_engine* is not copied, because it may connect to this queue's database.
        """
        queue = Queue(None, self.config, metrics_registry=self.metrics.chosen_registry)
        queue._state.registry = self._state.registry.copy()
        queue._state.original = self._state.original
        queue._state.app_context = self._state.app_context
        queue.bind(engine, config, **options)
        return queue

    @property
    def is_bound(self) -> bool:
        """Whether the queue has an engine."""
        return self._state.is_bound

    # -- handlers

    @property
    def topics(self) -> frozenset[str]:
        """The topics that have a handler in this queue."""
        return frozenset(self._state.registry.handlers)

    @property
    def tasks(self) -> Mapping[str, Task[..., Any]]:
        """A read-only mapping from topic to `Task`, which also shows tasks that are declared later.

        Topics of `handler` and `register` are not in it.
        """
        return MappingProxyType(self._state.registry.tasks)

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

        The most common options are:

        - for retries and time limits: ``max_attempts``, ``backoff``, ``retry_on`` and ``attempt_timeout``;
        - for writes that happen exactly once: ``transactional``;
        - for periodic jobs: ``cron`` or ``every``;
        - for limits across all workers: ``rate_limit`` and ``global_concurrency``;
        - against duplicates: ``unique_key`` or ``idempotency_key``.

        Args:
            topic: By default the function's name in lower case, without leading underscores.
            options: The options of `HandlerOptions`, and defaults for the keywords of `Job`, except ``available_at``,
                ``headers``, ``depends_on`` and ``after``. A key is a format string over the arguments, such as
                ``"{account_id}"``, or a function that takes them as keywords and returns a string or ``None``.
                ``injected`` names one or several parameters that a decorator below this one supplies. They are not
                arguments of the job, and their annotations are not evaluated. A task in ``on_failure`` must accept this
                task's arguments.

        Raises:
            InvalidJob: The topic is invalid.
            ConfigError: An option or a default is invalid.
            RegistrationError: The topic already has a handler, the queue was started, or the function has ``*args`` or
                a parameter whose type cannot be loaded from JSON. A periodic task has required arguments, or a key
                that merges duplicates, such as ``idempotency_key``. ``injected`` names an unknown parameter.
        """
        if callable(topic) or isinstance(topic, classmethod):  # which is not callable, and is refused below
            return self.task(**options)(topic)

        def register(function: Callable[P, R]) -> Task[P, R]:
            task_class = TransactionalTask if options.get("transactional") else Task
            with _logging_invalid(function):
                task: Task[P, R] = task_class(function, topic, options)
            with self._state.registering(f"the handler for {task.topic!r}") as registry:
                handler = parameters_of(task).make_handler()
                declares_key = bool(options.get("concurrency_key"))
                registry.add(task.topic, handler, task.options, self.config, task=task, declares_key=declares_key)
                registry.tasks[task.topic] = task
            return task

        return register

    @overload
    def handler(
        self, topic: TopicLike, *, transactional: Literal[False] = False, **options: Unpack[CallKeywords]
    ) -> HandlerDecorator: ...
    @overload
    def handler(
        self, topic: TopicLike, *, transactional: Literal[True], **options: Unpack[CallKeywords]
    ) -> TransactionalDecorator: ...
    @overload
    def handler(self, topic: TopicLike, **options: Unpack[HandlerKeywords]) -> Callable[[Function], Function]: ...
    def handler(self, topic: TopicLike, **options: Any) -> Callable[[Any], Any]:
        """Decorate a function, ``def`` or ``async def``, as the handler of *topic*; see `register`.

        Args:
            topic: The topic to handle.
            options: The options of `HandlerOptions`, as keywords.

        Raises:
            ConfigError: An option is invalid.
            RegistrationError: As for `register`.
        """
        if not isinstance(topic, str | HasTopic):
            name = getattr(topic, "__name__", "function")
            raise RegistrationError(f'the decorator of {name} needs a topic: use @queue.handler("topic"); {TASK_HINT}')
        resolved = HandlerOptions(**options)

        def register(function: Function) -> Function:
            self.register(topic, function, resolved)
            return function

        return register

    def register(
        self,
        topic: TopicLike,
        function: Callable[..., Any],
        options: HandlerOptions | None = None,
        **keywords: Unpack[HandlerKeywords],
    ) -> None:
        """Register *function* as the handler of *topic*.

        The function is called with the `Claim`. With the option ``transactional`` it also gets a session. It reads
        the JSON payload from ``claim.payload``. To have it validated and converted, use `task`.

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
        with self._state.registering(f"the handler for {topic!r}") as registry:
            registry.add(topic, function, options, self.config)

    def schedule(self, schedule: Schedule) -> None:
        """Declare *schedule* in code: this queue's workers write its row and fire it, for as long as they declare it.

        Its values are copied. Its ``paused`` applies only when the row is created.

        Raises:
            RegistrationError: The queue already has a schedule with this name, or was started.
        """
        with self._state.registering(f"schedule {schedule.name!r}") as registry:
            registry.add_schedule(schedule)

    @overload
    def middleware(self, function: Function, /, *, topics: TopicLike = "*", outermost: bool = False) -> Function: ...
    @overload
    def middleware(self, /, *, topics: TopicLike = "*", outermost: bool = False) -> Callable[[Function], Function]: ...
    def middleware(self, function: Any = None, /, *, topics: TopicLike = "*", outermost: bool = False) -> Any:
        """Decorate a generator function that wraps each attempt. The first one registered is outermost.

        It runs in the handler's thread or asyncio task, and ends after the commit of a transactional handler. The
        handler's exception is raised at the ``yield``. Middleware can replace it, unless it is an interruption or a
        sleep, but cannot suppress it.

        Args:
            function: Takes the `Claim` and yields once. An async generator can only wrap async handlers. Registering
                it again for the same *topics* has no effect.
            topics: A shell-style pattern, such as ``"mail.*"``, or a task.
            outermost: Wrap the middleware that is already registered, as integrations do.

        Raises:
            RegistrationError: *function* is not such a generator, it is async and matches a sync handler, or the queue
                was started.
        """
        if function is None:
            return partial(self.middleware, topics=topics, outermost=outermost)
        with self._state.registering("middleware") as registry:
            registry.add_middleware(function, topic_of(topics), outermost=outermost)
        return function

    def lifespan(self, function: Function, /) -> Function:
        """Decorate a generator function that runs up to its ``yield`` when a worker starts, and on when it stops.

        Lifespans are entered in order of registration before the first claim, and left in reverse after the last
        handler, in each worker process. An async one runs in the handlers' event loop, and a sync one in a thread of
        its own. Handlers, middleware and later lifespans see the context variables that it sets.

        An exception before the ``yield`` fails the start, after the earlier lifespans were left. One after the
        ``yield`` is logged. Cleaning up may take the rest of ``shutdown_grace``, and at least five seconds.

        Args:
            function: A generator or async generator function without arguments that yields once. Registering it again
                has no effect.

        Raises:
            RegistrationError: *function* is not such a generator, or the queue was started.
        """
        validate_lifespan(function)
        with self._state.registering("a lifespan") as registry:
            registry.lifespans += (function,)
        return function

    def reconfigure(self, **settings: Any) -> None:
        """Change settings before the queue is started. Options set on individual handlers are kept.

        Args:
            settings: Keyword arguments of `Config`. Omitted settings keep their values.

        Raises:
            ConfigError: A setting is invalid or conflicts with a handler's options. Nothing was changed.
            LifecycleError: The queue was started or closed.
        """
        self._state.reconfigure(settings)

    # -- enqueuing

    def begin(self) -> AbstractContextManager[Session]:
        """Return a context manager that yields a session, for enqueuing jobs atomically with other writes.

        The transaction commits at the end of the block, or rolls back if the block raises. The session comes from the
        queue's ``session_factory``, if it has one.

        Raises:
            LifecycleError: The queue has an ``AsyncEngine``, and the caller is not a sync task: use `abegin`.
        """
        return self._state.database.begin(self._state.engine_for_sync_call("begin"))

    def abegin(self) -> AbstractAsyncContextManager[AsyncSession]:
        """`begin` for a queue with an ``AsyncEngine``; raises `LifecycleError` for others, and in a sync task."""
        if self._state.engine_for_async_call() is not self._state.database.engine:
            raise LifecycleError("a sync task cannot share the AsyncEngine with the async ones: use queue.begin()")
        return self._state.database.abegin()

    def enqueue(self, job: Job) -> Enqueued:
        """Enqueue *job* in its own transaction.

        The object is not added to a session. Its ``id`` is set to that of the row.

        Raises:
            InvalidJob: The job is invalid, or the ``session_factory`` chooses another shard for it; no SQL was sent.
            LifecycleError: The queue has an ``AsyncEngine``, and the caller is not a sync task: use `aenqueue`.
        """
        shards.check_own_shard(self._state.database, job)
        return _enqueue(self._state.engine_for_sync_call("enqueue"), job)

    def cancel(self, job_id: UUID | str) -> bool:
        """Cancel the job *job_id*, or its latest replay, in its own transaction.

        Returns:
            Whether this call canceled it; False if it was already done, dead or canceled.

        Raises:
            JobNotFound: There is no such job.
            InvalidJob: *job_id* is not a UUID or a UUID string.
            LifecycleError: The queue has an ``AsyncEngine``, and the caller is not a sync task: use `acancel`.
        """
        return _cancel(self._state.engine_for_sync_call("cancel"), job_id)

    async def aenqueue(self, job: Job) -> Enqueued:
        """Like `enqueue`, without blocking the event loop, for either kind of engine."""
        shards.check_own_shard(self._state.database, job)
        engine = self._state.engine_for_async_call()
        return await _run_blocking(engine, partial(_enqueue, sync_engine(engine), job))

    async def acancel(self, job_id: UUID | str) -> bool:
        """Like `cancel`, without blocking the event loop, for either kind of engine."""
        engine = self._state.engine_for_async_call()
        return await _run_blocking(engine, partial(_cancel, sync_engine(engine), job_id))

    def result(self, job_id: UUID | str, timeout: DurationLike | float = "30s") -> Any:
        """Wait until a job is done, through any retries, and return its JSON result (``None`` without ``keep_result``).

        This polls at intervals of 5 to 500 ms, and holds no connection in between. The job may run in any worker.

        Args:
            job_id: The id of a committed job.
            timeout: A ``timedelta``, a string such as ``"30s"``, or a number of seconds.

        Raises:
            JobUnsuccessful: The job is dead or canceled.
            ResultUnavailable: The job is done, but its return value could not be stored.
            JobNotFound: There is no such job, or it is not committed yet.
            TimeoutError: The job has not ended in time. It is not canceled.
            LifecycleError: The queue has an ``AsyncEngine``, and the caller is not a sync task: use `aresult`.
        """
        poller = ResultPoller(self._state.engine_for_sync_call("result"), job_id, timeout)
        while (delay := poller.poll()) is not None:
            time.sleep(delay)
        return poller.result

    async def aresult(self, job_id: UUID | str, timeout: DurationLike | float = "30s") -> Any:  # noqa: ASYNC109
        """Like `result`, without blocking the event loop, for either kind of engine."""
        engine = self._state.engine_for_async_call()
        poller = ResultPoller(sync_engine(engine), job_id, timeout)
        while (delay := await _run_blocking(engine, poller.poll)) is not None:  # noqa: ASYNC110
            await asyncio.sleep(delay)
        return poller.result

    # -- running the worker

    def start(self) -> None:
        """Start the worker, and return once it has connected, checked the schema and entered the lifespans.

        If it is called in a running event loop, ``async def`` handlers run in that loop. With an async `lifespan`, use
        `astart` there. The exception of a lifespan is raised here.

        Raises:
            SchemaMismatch: The table is missing or has an incompatible revision.
            LifecycleError: The queue is running or closed, needs a ``worker_engine``, or gevent or eventlet has
                patched threading; its sessions are registered with zope.sqlalchemy; or the database is not PostgreSQL.
        """
        self._state.start(running_loop())

    async def astart(self) -> None:
        """`start` without blocking the event loop. If the call is canceled, the worker is stopped again."""
        require_native_threads(LifecycleError)
        loop, canceled = asyncio.get_running_loop(), threading.Event()
        starting = asyncio.ensure_future(run_in_thread(lambda: self._state.start(loop, canceled)))
        try:
            await asyncio.shield(starting)
        except asyncio.CancelledError:
            canceled.set()
            with contextlib.suppress(Exception):  # a failed start leaves nothing to stop
                await starting
                await self.astop()
            raise

    def stop(self) -> StopReport | None:
        """Stop the worker gracefully.

        Running handlers have ``shutdown_grace`` to finish, and are then interrupted. If a handler ignores the
        interruption, its job is requeued after its lease expires. Then the lifespans are left.

        Returns:
            A report of unfinished work, or ``None`` if no worker was running.

        Raises:
            LifecycleError: It was called from a handler, from a lifespan for which the queue is waiting, or in the
                handlers' event loop (await `astop` there).
        """
        return self._state.stop()

    async def astop(self) -> StopReport | None:
        """`stop` without blocking the event loop."""
        return await run_in_thread(self.stop)

    def close(self) -> None:
        """Stop the worker and close the queue's own connections. Only `bind` lets the queue start again.

        The application's engine stays open.
        """
        self._state.close()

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
        all slots have hung handlers whose results are ignored, so that a supervisor can restart the process.

        Args:
            ready: Called once the worker has started.

        Returns:
            A report of unfinished work.

        Raises:
            SchemaMismatch: The table is missing or has an incompatible revision.
            LifecycleError: It was not called in the main thread, or the queue is running or closed. Or the worker has
                stopped, because its login was rejected for a whole ``lease`` or a hung handler blocked the event loop.
        """
        warn_about_unread_variables(self.config)
        return QueueGroup({self._state: ""}).run(RunOptions(), ready, StopSignals())

    def health(self) -> Health | None:
        """Return the health of the worker; ``None`` if no worker is running."""
        return self._state.health()


def queue_state(queue: Queue) -> QueueState:
    """Return the state behind *queue*, which is not part of the public API."""
    return queue._state  # noqa: SLF001


def service_app(queue: Queue) -> WSGIApplication:
    """Return a WSGI application that serves ``/healthz`` and ``/metrics`` for *queue*, which can be mounted anywhere.

    Args:
        queue: A `Queue`, started or not. If it has an ``api_token``, all other paths require that token.
    """
    return HealthApp(lambda: describe_health(queue.health()), queue.metrics, queue.config.api_token)


def _unknown_argument(name: str) -> TypeError:
    problem = f"Queue() has no argument {name!r}"
    if name in SETTINGS:
        return TypeError(f"{problem}: settings go into config=Config(...)")
    if hint := suggest_name(name, inspect.signature(Queue).parameters):
        return TypeError(problem + hint)
    return TypeError(f"{problem}: settings go into config=Config(...){suggest_name(name, SETTINGS)}")


@contextlib.contextmanager
def _logging_invalid(function: Callable[..., Any]) -> Iterator[None]:
    """Log and re-raise a ``ValueError`` from registering *function*, such as the `InvalidJob` for a bad topic.

    Import scanners such as venusian swallow ``ValueError``, so the task would otherwise be missing without a trace.
    """
    try:
        yield
    except ValueError as error:
        late_logger(__name__).error("could not register %s: %s", qualified_name(function), error)
        raise


async def _run_blocking(engine: Engine | AsyncEngine, function: Callable[[], R]) -> R:
    """Call *function*, which uses the sync API of *engine*, without blocking the event loop."""
    if isinstance(engine, AsyncEngine):
        return await greenlet_spawn(function)
    return await asyncio.to_thread(function)


def _enqueue(engine: Engine, job: Job) -> Enqueued:
    with check_out(engine) as connection:
        return api.enqueue_and_commit(connection, job)


def _cancel(engine: Engine, job_id: UUID | str) -> bool:
    with check_out(engine) as connection, Session(connection) as session, session.begin():
        begin_read_committed(session)
        return api.cancel(session, job_id)
