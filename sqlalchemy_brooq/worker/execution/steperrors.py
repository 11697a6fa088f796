"""The errors of steps: which of them the task has handled, and how one is stored and rebuilt.

An error is stored when the task goes on to another step, sleep or wait, so that later attempts take the same branch.
If the attempt then ends with that error after all, as it does after a ``finally`` block, the error is forgotten.
"""

from __future__ import annotations

import asyncio
import inspect
import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import lru_cache
from itertools import dropwhile
from types import MemberDescriptorType, NoneType
from typing import Any, Final, NoReturn

from sqlalchemy_brooq.db.errors import format_error
from sqlalchemy_brooq.errors import PreserveAttempt, RetryLater, Signal, Snooze, find_exception, related_exceptions
from sqlalchemy_brooq.worker.execution.eventloop import running_loop

_SCALARS: Final = (str, int, float, NoneType)
_SIBLING_TIMEOUT: Final = 5.0
"""Seconds that a failed attempt waits for the ``finally`` blocks of its other asyncio tasks."""
_RETRY_SIGNALS: Final = (RetryLater, Snooze, PreserveAttempt)


class StepErrors:
    """The exceptions that the steps of one attempt have raised, by the name of the step."""

    def __init__(self) -> None:
        self._raised: dict[str, Exception] = {}
        self._tasks: dict[str, asyncio.Task[Any]] = {}  # the asyncio task in which each exception was raised
        self.stored: set[str] = set()
        """The steps whose error is in the database."""
        self._unhandled: set[str] = set()

    @contextmanager
    def recording(self, name: str) -> Iterator[None]:
        """Record the exception of the step *name*, which runs in the block."""
        earlier = len(self._raised)
        try:
            yield
        except Exception as error:
            # If the error of a nested step also ends this step, it is unhandled, as if it had ended the attempt.
            nested = dict(list(self._raised.items())[earlier:])
            self._unhandled |= self._find_with_siblings(error, nested)
            if running_loop() and (task := asyncio.current_task()):
                self._tasks[name] = task
            self._raised[name] = error
            raise

    def unstored(self) -> dict[str, Exception]:
        """Return the errors that have to be stored if the task goes on."""
        return {
            name: error
            for name, error in self._raised.copy().items()
            if name not in self.stored and name not in self._unhandled and find_exception(error, Signal) is None
        }

    def unhandled(self, error: BaseException) -> set[str]:
        """Return the steps whose errors have to be forgotten if the attempt ends with *error*."""
        return self._unhandled | self._find_with_siblings(error, self._raised.copy())

    async def wait_for_failed_tasks(self) -> None:
        """Wait briefly for the other asyncio tasks in which a step has failed. Their end tells if they handled it."""
        this_task = asyncio.current_task()
        with suppress(TimeoutError):
            async with asyncio.timeout(_SIBLING_TIMEOUT):
                while running := {task for task in self._tasks.values() if not task.done() and task is not this_task}:
                    await asyncio.wait(running)

    def _find_with_siblings(self, error: BaseException, raised: Mapping[str, Exception]) -> set[str]:
        """Return the steps that `_find_unhandled` finds, and the concurrent steps whose errors ``gather`` has dropped.

        ``gather`` raises only the first error. Each later error just ends its own asyncio task.
        """
        unhandled = _find_unhandled(error, raised)
        later = dropwhile(lambda name: name not in unhandled, raised)
        return unhandled | {name for name in later if _has_ended(self._tasks.get(name), name, raised)}


def _has_ended(task: asyncio.Task[Any] | None, name: str, raised: Mapping[str, Exception]) -> bool:
    """Return whether the error of the step *name* has ended *task*."""
    if task is None or not task.done() or task.cancelled():
        return False
    error = task.exception()
    return error is not None and name in _find_unhandled(error, raised)


def _find_unhandled(error: BaseException, raised: Mapping[str, Exception]) -> set[str]:
    """Return the steps whose errors are part of *error*, or were being handled when a retry was requested."""
    names = _find_steps(error, raised)
    for part in related_exceptions(error):
        if any(isinstance(each, _RETRY_SIGNALS) for each in related_exceptions(part)):
            names |= _find_retried(part, raised)
    return names


def _find_retried(request: BaseException, raised: Mapping[str, Exception]) -> set[str]:
    """Return the step that raised *request*, a signal to retry, or else the step whose error was being handled.

    The errors of earlier steps stay stored. They have led the task into its current branch, which the retry must take
    again.
    """
    context: BaseException | None = request
    while context is not None:
        if names := _find_steps(context, raised):
            return names
        context = context.__context__
    return set()


def _find_steps(error: BaseException, raised: Mapping[str, Exception]) -> set[str]:
    """Return the steps whose exception is *error*, one of its causes, or a member of an exception group in it."""
    related = set(map(id, related_exceptions(error)))
    return {name for name, each in raised.items() if not related.isdisjoint(map(id, _leaves(each)))}


def _leaves(error: BaseException) -> list[BaseException]:
    """Return the innermost members of an exception group, or *error* itself if it is not a group.

    Groups cannot be compared by identity, because ``except*`` puts their members into new groups.
    """
    if isinstance(error, BaseExceptionGroup):
        return [leaf for member in error.exceptions for leaf in _leaves(member)]
    return [error]


# Storing and rebuilding


def encode_error(error: Exception) -> str:
    """Return the JSON text to store. ``error`` is for display, and ``exception`` is for `rebuild_error`."""
    # JSON within a string is ASCII, so it can hold what the database would reject or change, such as NUL and 1e23.
    return json.dumps({"error": json.dumps(format_error(error)), "exception": json.dumps(_describe(error))})


def rebuild_error(stored: str) -> Exception:
    """Rebuild an exception from the result of `encode_error`, without importing a module or calling a constructor."""
    return _rebuild(json.loads(json.loads(stored)["exception"]), _imported_classes())


def _describe(error: BaseException) -> dict[str, Any]:
    message = format_error(error).partition(": ")[2]
    # The arguments of a database error contain the values that are masked in its message.
    has_safe_args = all(isinstance(arg, _SCALARS) and str(arg) in message for arg in error.args)
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    return {
        "classes": [_name_of(cls) for cls in type(error).__mro__],
        "message": message,
        "args": error.args if has_safe_args else [message],
        "attributes": {name: value for name, value in _attributes(error) if isinstance(value, _SCALARS)},
        "members": [_describe(member) for member in members],
    }


def _attributes(error: BaseException) -> Iterator[tuple[str, Any]]:
    """Yield the attributes of *error*, including its slots and built-in fields such as ``errno``."""
    yield from vars(error).items()
    for name, field in inspect.getmembers_static(type(error)):
        if isinstance(field, MemberDescriptorType) and not name.startswith("__"):
            with suppress(AttributeError):  # an empty slot
                yield name, field.__get__(error)


def _rebuild(stored: Mapping[str, Any], classes: Mapping[str, type[Exception]]) -> Exception:
    members = [_rebuild(member, classes) for member in stored["members"]]
    candidates = (_allocate(classes[name], stored["message"], members) for name in stored["classes"] if name in classes)
    error = next(each for each in candidates if each is not None)  # Exception itself is always among them
    for name, value in {**stored["attributes"], "args": stored["args"], "_stored_message": stored["message"]}.items():
        with suppress(AttributeError, TypeError):  # a read-only field, or a class that has changed since
            object.__setattr__(error, name, value)
    return error


def _allocate(cls: type, message: str, members: list[Exception]) -> Exception | None:
    """Return an uninitialized instance of a subclass of *cls*, or ``None`` if no such instance can be created."""
    allocate: Any = next(base.__new__ for base in cls.__mro__ if inspect.isbuiltin(vars(base).get("__new__")))
    # Exception groups and pydantic's ValidationError cannot exist without a title and a list.
    for arguments in ((), (message, members)):
        with suppress(Exception):  # __init_subclass__ is application code
            error: Exception = allocate(_rebuilt_class(cls), *arguments)
            return error
    return None


@lru_cache
def _rebuilt_class(cls: type) -> type:
    """Return a subclass of *cls* whose ``str()`` is the stored message.

    The ``__str__`` of *cls* may need attributes that were not stored.
    """
    namespace = {
        "__module__": cls.__module__,
        "__qualname__": cls.__qualname__,
        "__str__": lambda self: self._stored_message,
        "__repr__": lambda self: f"{cls.__name__}({self._stored_message!r})",
        # An inherited __getattr__ might delegate to an object that was not stored.
        "__getattr__": _raise_missing_attribute,
        "_stored_message": "",
    }
    return type(cls.__name__, (cls,), namespace)


def _raise_missing_attribute(error: Exception, name: str) -> NoReturn:
    raise AttributeError(
        f"this {type(error).__name__} was stored by an earlier attempt, and has no attribute {name!r};"
        " only strings, numbers, booleans and None are kept, so read other attributes inside the step"
    )


def _imported_classes() -> dict[str, type[Exception]]:
    """Return the exception classes of this process by name, including classes that were defined inside a function."""
    classes: list[type[Exception]] = [Exception]
    for cls in classes:
        classes.extend(subclass for subclass in type.__subclasses__(cls) if "_stored_message" not in vars(subclass))
    return {_name_of(cls): cls for cls in classes}  # of several classes with one name, the last wins


def _name_of(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"
