"""The handlers and callbacks of a queue. Validates them when they are registered."""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import Field, replace
from inspect import Parameter
from types import CodeType, FrameType, MappingProxyType
from typing import Any, ClassVar, Final, NamedTuple, Protocol, TypeVar, overload

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.config import Config, HandlerOptions
from sqlalchemy_brooq.errors import ConfigError, RegistrationError
from sqlalchemy_brooq.states import Event
from sqlalchemy_brooq.typed.annotations import Scope, Unreadable, names_models, resolved
from sqlalchemy_brooq.typed.reading import reader_of
from sqlalchemy_brooq.typed.values import Reader
from sqlalchemy_brooq.util import suggest
from sqlalchemy_brooq.worker.attempt import Handler
from sqlalchemy_brooq.worker.events import Callback, Callbacks

# Types of the decorator `Queue.handler`, for type checkers only.
#
# A handler with a claim, or a claim and a `Session`, keeps its own type. For a handler with a payload, or another class
# of session, type checkers have to infer the type of the parameter, so the result is a `Callable`.


class DataclassLike(Protocol):
    """An object of a dataclass."""

    __dataclass_fields__: ClassVar[dict[str, Field[Any]]]


class TypedDictLike(Protocol):
    """A TypedDict, as opposed to other dictionaries."""

    __total__: ClassVar[bool]
    __required_keys__: ClassVar[frozenset[str]]


class StructLike(Protocol):
    """An object of a msgspec Struct."""

    __struct_fields__: ClassVar[tuple[str, ...]]


class PydanticLike(Protocol):
    """An object of a pydantic model."""

    __pydantic_validator__: ClassVar[Any]


F = TypeVar("F", bound=Callable[[Claim], Any])
SF = TypeVar("SF", bound=Callable[[Claim, Session], Any])
AF = TypeVar("AF", bound=Callable[[Claim, AsyncSession], Awaitable[Any]])
P = TypeVar("P", bound=DataclassLike | TypedDictLike | StructLike | PydanticLike | None)
S = TypeVar("S", bound=Session)
A = TypeVar("A", bound=AsyncSession)
R = TypeVar("R")
AR = TypeVar("AR", bound=Awaitable[Any])


class HandlerDecorator(Protocol):
    """Decorates a handler that is not transactional: ``(claim)`` or ``(claim, payload)``."""

    @overload
    def __call__(self, function: F, /) -> F: ...
    @overload
    def __call__(self, function: Callable[[Claim, P], R], /) -> Callable[[Claim, P], R]: ...


class TransactionalDecorator(Protocol):
    """Decorates a transactional handler: ``(claim, session)``, or with the payload before or after the session."""

    @overload
    def __call__(self, function: AF, /) -> AF: ...
    @overload
    def __call__(self, function: SF, /) -> SF: ...
    @overload
    def __call__(self, function: Callable[[Claim, P, A], AR], /) -> Callable[[Claim, P, A], AR]: ...
    @overload
    def __call__(self, function: Callable[[Claim, P, S], R], /) -> Callable[[Claim, P, S], R]: ...
    @overload
    def __call__(self, function: Callable[[Claim, A, P], AR], /) -> Callable[[Claim, A, P], AR]: ...
    @overload
    def __call__(self, function: Callable[[Claim, S, P], R], /) -> Callable[[Claim, S, P], R]: ...
    @overload
    def __call__(self, function: Callable[[Claim, A], AR], /) -> Callable[[Claim, A], AR]: ...
    @overload
    def __call__(self, function: Callable[[Claim, S], R], /) -> Callable[[Claim, S], R]: ...


# Finds out which arguments a handler takes: the claim, a typed payload, a session; and wraps it accordingly.
#
# Functions are validated when they are registered. The engine always calls a handler with a claim, and with a session
# if
# it is transactional. If a handler takes a typed payload, `TypedCall` adds it.


MODELS: Final = "a dataclass, a TypedDict, a msgspec Struct or a pydantic model"
_POSITIONAL: Final = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)


class Asked(NamedTuple):
    """A parameter after the claim, and its annotation.

    ``unresolved`` has the error if the annotation could not be evaluated.
    """

    parameter: Parameter
    annotation: Any
    unresolved: Unreadable | None = None

    @property
    def is_payload(self) -> bool:
        """Whether the annotation is a type for payloads."""
        return self.unresolved is None and names_models(self.annotation)


def is_coroutine_function(function: Callable[..., Any]) -> bool:
    """Return whether *function* is ``async def``, also if it is wrapped by ``functools.partial``, or is a callable
    object.
    """
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(getattr(function, "__call__", None))  # noqa: B004 - its method


def call_of(function: Callable[..., Any], *, transactional: bool) -> Callable[..., Any]:
    """Return a function that the engine can call with a claim, and with a session if the handler is transactional.

    If a parameter is annotated with a type for payloads, the payload is converted to it for each call.

    Raises:
        RegistrationError: The function can't be called like that. The message continues "handler for ... refused: ".
    """
    if not callable(function):
        raise RegistrationError(f"{function!r} is not a function")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise RegistrationError(f"{function!r} yields, and would never run")
    try:
        signature = inspect.signature(function)
    except ValueError:  # a builtin without a signature: the first call will tell
        return function
    scope = _scope(function)
    others = _asked(function, list(signature.parameters.values())[1 : 2 + transactional], scope)
    payloads = [place for place, one in enumerate(others) if one.is_payload]
    if len(payloads) > 1:
        raise RegistrationError(f"two of its parameters are annotated with {MODELS}: one of them gets the session")
    _check_arguments(signature, others, transactional=transactional, typed=bool(payloads))
    if transactional:
        _check_session(others, is_async=is_coroutine_function(function))
    if not payloads:
        return function
    asked = others[payloads[0]]
    try:
        return TypedCall(function, payloads[0] == 0, reader_of(asked.annotation, scope))
    except TypeError as error:
        raise RegistrationError(f"its parameter {asked.parameter.name!r}: {error}") from error


class TypedCall:
    """Calls a handler with its claim, the payload as an object of the annotated type, and a session if there is one."""

    def __init__(self, function: Callable[..., Any], payload_first: bool, read: Reader) -> None:
        self._function = self.__wrapped__ = function
        self._payload_first = payload_first
        self._read = read

    def __repr__(self) -> str:
        return repr(self._function)

    def __call__(self, claim: Claim, *session: Session | AsyncSession) -> Any:
        """Convert the payload, and call the handler.

        Raises:
            InvalidPayload: The payload does not match the annotation.
        """
        payload = self._read(claim.payload)
        return self._function(claim, *((payload, *session) if self._payload_first else (*session, payload)))


def _asked(function: Callable[..., Any], parameters: list[Parameter], scope: Scope) -> list[Asked]:
    names = getattr(_innermost(function), "__globals__", {})
    found = []
    for parameter in parameters:
        if parameter.kind not in _POSITIONAL:
            break
        try:
            found.append(Asked(parameter, resolved(parameter.annotation, names, scope)))
        except Unreadable as error:
            found.append(Asked(parameter, None, error))
    return found


def _check_arguments(signature: inspect.Signature, others: list[Asked], *, transactional: bool, typed: bool) -> None:
    arguments = ["the claim", *["its payload"] * typed, *["a session"] * transactional]
    try:
        signature.bind(*arguments)
    except TypeError as error:
        listed = " and ".join(part for part in (", ".join(arguments[:-1]), arguments[-1]) if part)
        text = f"it is called with {listed}: {error}"
        unresolved = next((one for one in others if one.unresolved), None)
        if unresolved is not None:
            text += f"; of its parameter {unresolved.parameter.name!r}, {unresolved.unresolved}"
        elif not transactional and any(map(_is_session, others)):
            text += "; a handler gets a session with transactional=True"
        elif others and not typed:
            text += f"; annotated with {MODELS}, its second parameter gets the payload"
        raise RegistrationError(text) from error


def _is_session(asked: Asked) -> bool:
    """Return whether a parameter is meant for a session, by its annotation or its name."""
    annotation = asked.annotation
    is_annotated = isinstance(annotation, type) and issubclass(annotation, Session | AsyncSession)
    return is_annotated or asked.parameter.name == "session"


def _check_session(others: list[Asked], *, is_async: bool) -> None:
    wrong, right = (
        (Session, "an async handler gets an AsyncSession")
        if is_async
        else (AsyncSession, "a plain handler gets a Session")
    )
    for one in others:
        if isinstance(one.annotation, type) and issubclass(one.annotation, wrong):
            raise RegistrationError(f"its parameter {one.parameter.name!r} is annotated with {wrong.__name__}: {right}")


def _innermost(function: Any) -> Any:
    """Return the function that *function* wraps, in whose module the annotations were written."""
    while True:
        if isinstance(function, functools.partial):
            function = function.func
        elif hasattr(function, "__wrapped__"):
            function = function.__wrapped__
        elif inspect.ismethod(function):
            function = function.__func__
        elif inspect.isfunction(function) or not inspect.isfunction(vars(type(function)).get("__call__")):
            return function
        else:
            function = type(function).__call__


def _scope(function: Callable[..., Any]) -> Scope:
    """Return the local variables that the annotations of *function* may refer to: those of the functions around it.

    These functions are still running when a decorator is called, so they are found among the callers by their code.
    """
    inner = _innermost(function)
    code: CodeType | None = getattr(inner, "__code__", None)
    found = _enclosed(inner)
    frame: FrameType | None = sys._getframe(1)  # noqa: SLF001 - inspect.currentframe() that is never None
    while frame is not None and code is not None:
        if _holds(frame.f_code, code):
            found = {**frame.f_locals, **found}
            code = frame.f_code
        frame = frame.f_back
    return found


def _enclosed(function: Any) -> dict[str, Any]:
    """Return the variables of surrounding functions that *function* uses itself."""
    cells = (
        zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        if hasattr(function, "__code__")
        else ()
    )
    found = {}
    for name, cell in cells:
        with contextlib.suppress(ValueError):  # not assigned yet
            found[name] = cell.cell_contents
    return found


def _holds(outer: CodeType, code: CodeType) -> bool:
    inner = [constant for constant in outer.co_consts if isinstance(constant, CodeType)]
    return any(one is code or _holds(one, code) for one in inner)


class Registry:
    """The handlers and callbacks of one queue.

    Args:
        has_async_engine: Whether the queue has an ``AsyncEngine``. Then transactional handlers must be async.
    """

    def __init__(self, *, has_async_engine: bool) -> None:
        self._has_async_engine = has_async_engine
        self._options: dict[str, HandlerOptions] = {}
        self._callbacks: dict[Event, list[Callback]] = {}
        self.handlers: Mapping[str, Handler] = MappingProxyType({})
        """Topic -> handler. A registration replaces the mapping and never changes it."""

    @property
    def callbacks(self) -> Callbacks:
        """The callbacks for each event."""
        return {event: tuple(callbacks) for event, callbacks in self._callbacks.items()}

    def add(self, topic: str, function: Callable[..., Any], options: HandlerOptions, config: Config) -> None:
        """Register *function* as the handler of *topic*.

        Raises:
            ConfigError: An option contradicts *config*.
            RegistrationError: The topic has a handler already, or the function can't be called as a handler.
        """
        resolved = options.resolve(config)
        if topic in self.handlers:
            taken = self.handlers[topic].function
            raise RegistrationError(f"topic {topic!r} has a handler already: {taken!r}; register each topic once")
        try:
            call, is_async = self._checked(function, transactional=resolved.transactional)
        except RegistrationError as error:
            raise RegistrationError(f"handler for {topic!r} refused: {error}") from error.__cause__
        self.handlers = MappingProxyType({**self.handlers, topic: Handler(topic, call, resolved, is_async)})
        self._options[topic] = options

    def add_callback(self, event: str, callback: Callback) -> None:
        """Register *callback* for *event*.

        Raises:
            RegistrationError: There is no such event, or *callback* can't be called.
        """
        self._callbacks.setdefault(_checked_event(event, callback), []).append(callback)

    def reconfigure(self, config: Config) -> None:
        """Apply the settings of *config* to all handlers, where they have no option of their own.

        Raises:
            ConfigError: *config* contradicts an option of a handler; nothing was changed.
        """
        handlers: dict[str, Handler] = {}
        problems: list[str] = []
        for topic, handler in self.handlers.items():
            try:
                handlers[topic] = replace(handler, options=self._options[topic].resolve(config))
            except ConfigError as error:
                problems += (f"handler for {topic!r}: {problem}" for problem in error.problems)
        if problems:
            raise ConfigError(problems)
        self.handlers = MappingProxyType(handlers)

    def _checked(self, function: Callable[..., Any], *, transactional: bool) -> tuple[Callable[..., Any], bool]:
        """Return *function* as the engine calls it, and whether it is async; raise `RegistrationError` if it can't
        be called.
        """
        is_async = is_coroutine_function(function)
        call = call_of(function, transactional=transactional)
        if transactional and is_async != self._has_async_engine:
            kind, needed = ("an async", "AsyncEngine") if is_async else ("a plain", "Engine")
            raise RegistrationError(f"{kind} transactional handler needs a queue with an {needed}")
        return call, is_async


def _checked_event(event: str, callback: Callback) -> Event:
    """Return *event* as an `Event`; raise `RegistrationError` if there is none, or *callback* can't be called."""
    names = [each.value for each in Event]
    if event not in names:
        hint = suggest(event, names) if isinstance(event, str) else ""
        raise RegistrationError(f"there is no event {event!r}{hint}: it is one of {', '.join(names)}")
    if not callable(callback):
        raise RegistrationError(f"callback for {event} refused: {callback!r} is not a function")
    if is_coroutine_function(callback):
        raise RegistrationError(
            f"callback for {event} refused: {callback!r} is async def, and is called on a thread without a loop:"
            " let a plain function hand over to your loop, with asyncio.run_coroutine_threadsafe"
        )
    return Event(event)
