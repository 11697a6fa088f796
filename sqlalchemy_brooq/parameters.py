"""The parameters of a task's function, and the conversion of its arguments to a payload and back."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Collection, Mapping
from inspect import Parameter
from typing import Any
from uuid import UUID

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from sqlalchemy_brooq.claim import Claim, claim_state
from sqlalchemy_brooq.errors import (
    PayloadMismatch,
    mark_misuse,
)
from sqlalchemy_brooq.payload import Codec
from sqlalchemy_brooq.runtime.handlers import check_callable, check_not_method, check_session_type
from sqlalchemy_brooq.util import suggest
from sqlalchemy_brooq.util.signatures import (
    POSITIONAL,
    can_receive,
    evaluate_annotation,
    get_signature,
    is_subclass,
    is_unpack,
    qualified_name,
    unpack_keywords,
    unresolved_annotation,
)


class Parameters:
    """The parameters of a task, without its session and the *injected* ones. Converts arguments to a payload and back.

    Raises:
        TypeError: A worker could not call *function* with the arguments in a payload.
    """

    def __init__(self, function: Callable[..., Any], injected: frozenset[str], *, transactional: bool) -> None:
        check_callable(function)
        self._function, self._injected = function, injected
        self._call_signature = _remove_injected(function, injected)
        check_not_method(function, self._call_signature)
        parameters = list(self._call_signature.parameters.values())
        self._session_keyword = None
        if transactional:
            _check_session(parameters[0] if parameters else None, function)
            self._session_keyword = _find_session_keyword(parameters.pop(0), function)
        self._signature = inspect.Signature(parameters)
        kwargs = parameters.pop() if parameters and parameters[-1].kind is Parameter.VAR_KEYWORD else None
        self._kwargs = kwargs.name if kwargs else ""
        self._kwargs_codec: Codec | None = None
        self._codecs = {each.name: _make_codec(each.name, _evaluate(each, function)) for each in parameters}
        self.defaults = {each.name: each.default for each in parameters if each.default is not each.empty}
        self.required = self._codecs.keys() - self.defaults
        if kwargs:
            self._add_keywords(_evaluate(kwargs, function))
        self.names = frozenset(self._codecs)
        """The names of the parameters, and the keys of an unpacked ``TypedDict``."""
        self.accepts_other_names = self._kwargs_codec is not None

    def _add_keywords(self, hint: Any) -> None:
        if not is_unpack(hint):
            self._kwargs_codec = _make_codec(self._kwargs, hint)
            return
        if (keywords := unpack_keywords(hint)) is None:
            self._kwargs_codec = _make_codec(self._kwargs, Any)
            return
        for name, keyword in keywords.items():
            if name in self._call_signature.parameters.keys() - {self._kwargs} or name in self._injected:
                raise TypeError(f"{name!r} is both a parameter and a key of **{self._kwargs}: remove one")
            self._codecs[name] = _make_codec(name, keyword.annotation)
            if keyword.is_required:
                self.required.add(name)

    def bind(self, args: tuple[Any, ...], kwargs: Mapping[str, Any], option_names: Collection[str]) -> dict[str, Any]:
        """Return the arguments by name, or raise `TypeError` as a call would. *option_names* belong in ``using()``."""
        if misplaced := [name for name in kwargs if name in option_names and self._find_codec(name) is None]:
            keywords = ", ".join(f"{name}=..." for name in misplaced)
            call = f"{qualified_name(self._function).rpartition('.')[2]}.using({keywords}).job(...)"
            raise self._call_error(f"got an unexpected keyword argument {misplaced[0]!r}, did you mean {call}?")
        try:
            # bind() would report a misspelled argument as a missing one.
            arguments = self._signature.bind_partial(*args, **kwargs).arguments
        except TypeError as error:
            raise self._call_error(str(error)) from None
        extra = arguments.pop(self._kwargs, {})
        self._check_names([*arguments, *extra])
        return dict(**arguments, **extra)

    def bind_by_name(self, given: Mapping[str, Any]) -> dict[str, Any]:
        """Like `bind`, for the payload of a schedule, in which even positional-only arguments have names."""
        self._check_names(given)
        return dict(given)

    def convert(self, given: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the payload, and the *given* arguments as values of their annotations, or raise `PayloadError`."""
        payload, arguments = {}, {}
        for name, value in given.items():
            payload[name], arguments[name] = self._codec(name).convert(value)
        return payload, arguments

    def load(self, payload: Any) -> dict[str, Any]:
        """Return the arguments in *payload*, or raise `PayloadMismatch`."""
        if not isinstance(payload, dict):
            raise PayloadMismatch(f"payload: must be an object of arguments, got {type(payload).__name__}")
        arguments, problems = {}, []
        if not payload.keys() >= self.required:
            problems = [f"{name}: missing argument" for name in sorted(self.required - payload.keys())]
        for name, value in payload.items():
            try:
                arguments[name] = self._codec(name).load(value)
            except PayloadMismatch as error:
                problems += error.problems
        if problems:
            raise PayloadMismatch(*problems)
        return arguments

    def find_mismatch(self, source: Parameters) -> str | None:
        """Return why a job of the task with the parameters *source* could not call this task, or ``None``.

        An ``on_failure`` task gets the payload of the failed job. Types are only compared if both are scalars.
        """
        for name, given in source._codecs.items():
            if name in self._injected:
                return f"{name!r} is injected, so rename one of the two parameters"
            if (expected := self._find_codec(name)) is None:
                return f"add the parameter {name!r}, or **kwargs"
            if _is_scalar_mismatch(given.annotation, expected.annotation):
                return f"annotate {name!r} with {given.annotation.__name__} instead of {expected.annotation.__name__}"
        if source.accepts_other_names and not self.accepts_other_names:
            return "add **kwargs"
        if missing := self.required - source.required:  # defaults are not stored
            fix = "pass transactional=True to get a session" if "session" in missing else "give it a default"
            return f"a job may not have the argument {min(missing)!r}, so {fix}"
        return None

    def make_handler(self) -> Callable[..., Any]:
        """Return the handler that calls the task's function."""
        function, load, session_keyword = self._function, self.load, self._session_keyword
        positional = [name for name, each in self._signature.parameters.items() if each.kind is each.POSITIONAL_ONLY]

        @functools.wraps(function, updated=())
        def call(claim: Claim, *args: Any) -> Any:
            try:
                arguments = load(claim.payload)
            except PayloadMismatch:
                claim_state(claim).payload_rejected = True
                raise
            if session_keyword:
                arguments[session_keyword], args = args[0], ()
            for name in positional:
                args += (arguments.pop(name, self.defaults.get(name)),)
            return function(*args, **arguments)

        vars(call)["__signature__"] = self._call_signature  # the registry looks for session classes in it
        return call

    def _check_names(self, names: Collection[str]) -> None:
        for name in names:
            if self._find_codec(name) is None:
                raise self._call_error(f"got an unexpected keyword argument {name!r}{suggest(str(name), self.names)}")
        if missing := self.required.difference(names):
            raise self._call_error(f"missing the argument {min(missing)!r}")

    def _call_error(self, problem: str) -> TypeError:
        return mark_misuse(TypeError(f"{qualified_name(self._function)}.job(): {problem}"))

    def _find_codec(self, name: str) -> Codec | None:
        return None if name in self._injected else self._codecs.get(name, self._kwargs_codec)

    def _codec(self, name: str) -> Codec:
        if codec := self._find_codec(name):
            return codec
        # A key that cannot be the name of a parameter is data, and may be a secret.
        raise PayloadMismatch(f"{name if name.isidentifier() else 'payload'}: unknown argument")


def _is_scalar_mismatch(given: Any, expected: Any) -> bool:
    """Return whether both annotations are scalar types, and the JSON form of *given* does not load as *expected*."""
    scalars = (bool, int, float, str, UUID)
    is_compatible = given is expected or (given, expected) in ((int, float), (UUID, str))
    return given in scalars and expected in scalars and not is_compatible


def _remove_injected(function: Callable[..., Any], injected: frozenset[str]) -> inspect.Signature:
    signature = get_signature(function)
    if unknown := injected - signature.parameters.keys():
        name = min(unknown)
        hint = suggest(name, signature.parameters) or ": if a decorator hides it, use functools.wraps there"
        raise TypeError(f"injected names {name!r}, which is not a parameter{hint}")
    return signature.replace(parameters=[each for each in signature.parameters.values() if each.name not in injected])


def _find_session_keyword(session: Parameter, function: Callable[..., Any]) -> str | None:
    """Return the keyword by which to pass the *session* of a transactional task, or ``None`` to pass it by position.

    A keyword is needed if an injected parameter comes first, as in ``def task(mailer, session)``, and the decorator's
    wrapper has no named positional parameters: the session could otherwise end up in ``mailer``.
    """
    is_first = next(iter(get_signature(function).parameters)) == session.name
    if is_first or session.kind is session.POSITIONAL_ONLY:
        return None
    wrapper_parameters = get_signature(function, follow_wrapped=False).parameters.values()
    return None if any(each.kind in POSITIONAL for each in wrapper_parameters) else session.name


def _check_session(parameter: Parameter | None, function: Callable[..., Any]) -> None:
    if parameter is not None and parameter.kind in POSITIONAL:
        hint = evaluate_annotation(parameter.annotation, function)
        if can_receive(hint, Session, AsyncSession):
            check_session_type({parameter.name: hint}, function)
            return
    raise TypeError("the first parameter of a transactional task must receive the session")


def _evaluate(parameter: Parameter, function: Callable[..., Any]) -> Any:
    name, hint = parameter.name, evaluate_annotation(parameter.annotation, function)
    if parameter.kind is parameter.VAR_POSITIONAL:
        raise TypeError(f"*{name} cannot be stored by name: use a list, or functools.wraps if this is a decorator")
    if isinstance(hint, Exception):
        raise unresolved_annotation(name, hint)
    return Parameter.empty if parameter.annotation is Parameter.empty else hint


def _make_codec(name: str, hint: Any) -> Codec:
    if hint is Claim:
        raise TypeError(f"parameter {name!r} is a Claim: call brooq.current_claim() in the task, or use @queue.handler")
    if is_subclass(hint, Session, AsyncSession):
        raise TypeError(f"parameter {name!r} is a session: put it first and set transactional=True")
    try:
        return Codec(name, hint)
    except TypeError as error:
        raise TypeError(f"parameter {name!r}: {error}") from error.__cause__
