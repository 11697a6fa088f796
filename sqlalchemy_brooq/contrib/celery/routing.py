"""Maps Celery's queues and priorities to topics, pools and our priorities, and rejects the options that cannot work.

Each task has a topic in the pool of its usual queue. Each queue has one more topic, for everything else that runs in
its pool: calls of other tasks, the ticks of beat entries, and the reports about jobs that have ended outside a task.
A topic has one pool and one rate, so a task with a rate limit has a topic in each queue. These share their tokens.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from fractions import Fraction
from typing import Any, Final

from sqlalchemy_brooq import ConfigError
from sqlalchemy_brooq.contrib.celery import internals
from sqlalchemy_brooq.contrib.celery.messages import CONTENT_TYPE

PRIORITIES: Final = range(-2, 3)
MAX_NAME_LENGTH: Final = 255
"""The maximum length of a topic, and of the name of a schedule."""
_MAX_RATE_PERIOD: Final = 10**6
"""The longest period of a converted rate, in seconds."""
_INVALID_IN_TOPIC: Final = re.compile(r"[^a-z0-9._-]")
_INVALID_IN_POOL: Final = re.compile(r"[^\w.-]")


class Routing:
    """The routes of one application. Its settings are read on use, because Celery loads them late.

    Raises:
        ConfigError: *queues* or *priorities* is invalid.
    """

    def __init__(self, app: Any, queues: Iterable[str] | None, priorities: Mapping[int, int] | None) -> None:
        self._app = app
        self._queues = None if queues is None else tuple(dict.fromkeys(queues))
        self._priorities = dict(priorities or {})
        if self._queues is not None:
            are_names = not isinstance(queues, str) and all(isinstance(name, str) for name in self._queues)
            if not (self._queues and are_names):
                raise ConfigError([f"queues must be a list of one or more names, such as ['celery'], got {queues!r}"])
        if any(priority not in PRIORITIES for priority in self._priorities.values()):
            raise ConfigError([f"priorities must map to numbers between -2 and 2, got {priorities!r}"])

    @property
    def queues(self) -> tuple[str, ...]:
        """The names of the queues whose calls become jobs."""
        return self._queues or (self._app.conf.task_default_queue,)

    @property
    def has_broker(self) -> bool:
        """Whether a broker is configured. Celery would otherwise try RabbitMQ on this host."""
        return bool(self._app.conf.broker_url or self._app.conf.broker_write_url)

    def find_task(self, name: str) -> Any:
        """Return the task *name*, or ``None`` if this process does not know it."""
        return internals.find_task(self._app, name)

    def usual_queue(self, name: str) -> str | None:
        """Return the queue of a call of the task *name* that has neither options nor arguments."""
        try:
            return queue_of(internals.route(self._app, name, {}))
        except Exception:  # noqa: BLE001 - the application's router may need arguments
            return str(self._app.conf.task_default_queue)

    def serving_queue(self, queue: str | None) -> str:
        """Return *queue* if its calls become jobs, and otherwise the first queue for which they do."""
        return queue if queue is not None and queue in self.queues else self.queues[0]

    def topic(self, name: str, queue: str) -> str:
        """Return the topic for a call of the task *name* in *queue*."""
        if queue == self.usual_queue(name):
            return task_topic(name)
        if has_rate_limit(self.find_task(name)):
            return limited_topic(name, queue)
        return queue_topic(queue)

    def priority(self, name: str, priority: int | None) -> int:
        """Return our priority for Celery's *priority* of the task *name*, or raise `ConfigError`."""
        if priority is None:
            return 0
        if priority not in self._priorities:
            example = f"priorities={{{priority!r}: 1}}"
            raise ConfigError([f"priority: {priority!r} of {name} is not mapped; pass Celery(..., {example})"])
        return self._priorities[priority]

    def is_default_of_broker(self, priority: int | None) -> bool:
        """Return whether *priority* is an unmapped 0 that should be treated as no priority.

        A Redis broker gives 0 to messages without a priority, and the retry of such a message keeps that value.
        """
        return priority == 0 and priority not in self._priorities and self.has_broker

    def becomes_job(self, name: str, options: Mapping[str, Any]) -> bool:
        """Return whether a call with the routed *options* becomes a job, as opposed to a message for the broker.

        Raises:
            ConfigError: It can be neither.
        """
        queue = queue_of(options)
        if queue in self.queues:
            self.check_job(name, options)
            return True
        if not self.has_broker:
            fix = f"add it to Celery(..., queues={list(self.queues)!r}), or set broker_url"
            raise ConfigError([f"queue: {queue!r} of {name} is neither listed nor on a broker; {fix}"])
        return False

    def check_settings(self) -> None:
        """Raise `ConfigError` for a setting with which no task can run."""
        if internals.has_rpc_backend(self._app):
            raise ConfigError(["result_backend: rpc:// needs Celery's broker and worker; use another, such as db+"])
        if (protocol := self._app.conf.task_protocol) != 2:  # noqa: PLR2004
            raise ConfigError([f"task_protocol must be 2, got {protocol!r}"])

    def check_job(self, name: str, options: Mapping[str, Any]) -> None:
        """Raise `ConfigError` if a call of the task *name* with *options* cannot be a job."""
        serializer = options.get("serializer") or self._app.conf.task_serializer
        if internals.content_type(serializer) != CONTENT_TYPE:
            fix = f"set it, or task_serializer, to 'json' or to a serializer that is registered as {CONTENT_TYPE}"
            raise ConfigError([f"serializer: {name} has {serializer!r}; {fix}"])
        self.priority(name, options.get("priority"))


def queue_of(options: Mapping[str, Any]) -> str | None:
    """Return the name of the queue in routed *options*, or ``None`` if they only have an exchange."""
    queue = options.get("queue")
    return None if queue is None else str(getattr(queue, "name", queue))


def has_rate_limit(task: Any) -> bool:
    """Return whether *task*, which is ``None`` if this process does not know it, has a rate limit."""
    return task is not None and internals.tasks_per_second(task) > 0


def task_topic(name: str) -> str:
    """Return the topic of the task *name* in its usual queue."""
    return _INVALID_IN_TOPIC.sub("-", name.lower()).lstrip("._-")[:MAX_NAME_LENGTH] or "task"


def queue_topic(queue: str) -> str:
    """Return the catch-all topic of *queue*, for beat ticks, failure reports and calls outside a task's usual queue."""
    return task_topic(f"celery.queue.{queue}")


def limited_topic(name: str, queue: str) -> str:
    """Return the topic of the task *name*, which has a rate limit, in a *queue* that is not its usual one."""
    return task_topic(f"{queue_topic(queue)}.{name}")


def pool_name(queue: str) -> str:
    """Return the worker pool of *queue*."""
    return _INVALID_IN_POOL.sub("-", queue).lstrip(".-")


def rate_limit(task: Any) -> str | None:
    """Return the ``rate_limit`` of *task* in our notation, which has no fractions."""
    per_second = Fraction(internals.tasks_per_second(task)).limit_denominator(_MAX_RATE_PERIOD)
    return f"{per_second.numerator}/{per_second.denominator}s" if per_second else None
