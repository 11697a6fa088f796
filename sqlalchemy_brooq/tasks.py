"""Tasks: handlers that are ordinary functions, and whose payload is a JSON object of their arguments."""

from __future__ import annotations

import functools
import inspect
import re
import string
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from inspect import Parameter
from typing import TYPE_CHECKING, Any, Concatenate, Final, Generic, ParamSpec, Protocol, TypedDict, TypeVar, Unpack
from uuid import UUID

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from sqlalchemy_brooq.claim import Claim, claim_state
from sqlalchemy_brooq.config import KEY_LIMITS, OPTIONS, CallKeywords, HandlerOptions, find_unknown
from sqlalchemy_brooq.errors import (
    ConfigError,
    InvalidJob,
    PayloadError,
    PayloadMismatch,
    RegistrationError,
    mark_misuse,
)
from sqlalchemy_brooq.models import CONFLICT_COLUMNS, KEY_COLUMNS, Job, validate_topic, without_enqueue_hooks
from sqlalchemy_brooq.models.topics import HasTopic, TopicLike
from sqlalchemy_brooq.payload import Codec, has_masked_secret, make_argument_codec
from sqlalchemy_brooq.runtime.handlers import check_callable, check_session_type
from sqlalchemy_brooq.util import short_repr, suggest
from sqlalchemy_brooq.util.durations import DurationLike, format_duration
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

P = ParamSpec("P")
R = TypeVar("R")
S = TypeVar("S", bound=Session | AsyncSession)

_Key = str | Callable[..., str | None] | None


class JobDefaults(TypedDict, total=False):
    """The keyword arguments of `Job`, other than keys, for which a task can have defaults."""

    priority: int
    delay: DurationLike | None
    max_delay: DurationLike | None
    expires: DurationLike | datetime | None
    on_failure: TopicLike | None


class JobKeywords(JobDefaults, total=False):
    """All keyword arguments of `Job`."""

    idempotency_key: str | None
    unique_key: str | None
    concurrency_key: str | None
    debounce_key: str | None
    available_at: datetime | None
    headers: Mapping[str, str] | None
    depends_on: Iterable[Job | UUID | str] | None
    after: Iterable[Job | UUID | str] | None


class TaskKeywords(CallKeywords, JobDefaults, total=False):
    """The keyword arguments of `Queue.task`, except for ``transactional``."""

    injected: str | Sequence[str]
    idempotency_key: _Key
    unique_key: _Key
    concurrency_key: _Key
    debounce_key: _Key


_CHECKED_LATER: Final = ("debounce_key", "max_delay", "depends_on", "after")
"""The keywords that ``job()`` validates instead of ``using()``.

Their validity depends on other keywords, which a further call of ``using()`` may still change.
"""
_FOREIGN_METHODS: Final = ("delay", "delay_on_commit", "apply_async", "defer", "defer_async", "enqueue", "send")
"""The methods with which Celery, Procrastinate, Django and Dramatiq enqueue a task."""
_FUNCTION_ATTRIBUTES: Final = (*functools.WRAPPER_ASSIGNMENTS, "__code__", "__defaults__", "__kwdefaults__")
"""The attributes that a `Task` copies from its function.

They make ``inspect.iscoroutinefunction``, on which frameworks and mocks rely, recognize an async task.
"""


class JobFactory(HasTopic, Generic[P]):
    """Creates the jobs of a task. `Task.using` returns one, and a `Task` is one itself."""

    def __init__(self, topic: str, parameters: Parameters, keywords: Mapping[str, Any]) -> None:
        self.topic = topic
        self._parameters = parameters
        self._keywords = keywords

    if not TYPE_CHECKING:  # type checkers would accept every attribute

        def __getattr__(self, name: str) -> Any:
            if name not in _FOREIGN_METHODS:
                return object.__getattribute__(self, name)  # raises the usual error
            raise AttributeError(
                f"task {self.topic!r} has no {name}(): enqueue it with session.add(task.job(...)) before the commit,"
                " or at once with queue.enqueue(task.job(...))"
            )

    def job(self, /, *args: P.args, **kwargs: P.kwargs) -> Job:
        """Return a `Job` that calls the task with these arguments. Add it to a session to enqueue it.

        Only the given arguments are stored, so the worker's code decides the defaults of the others. An argument
        may also be given in its JSON form, such as a string for a ``UUID``.

        Raises:
            TypeError: An argument is missing or unknown.
            PayloadError: A value does not match its annotation, would not arrive unchanged, or is an ORM instance.
            InvalidJob: A key or another keyword of the job is invalid.
        """
        try:
            payload, arguments = self._parameters.convert(self._parameters.bind(args, kwargs))
        except PayloadError as error:
            error.args = (f"{error} (task {self.topic})",)  # it may become the last_error of another task's job
            raise
        keywords: dict[str, Any] = {
            name: value.render(arguments) if isinstance(value, DefaultKey) else value
            for name, value in self._keywords.items()
        }
        if self._keywords.get("debounce_key") and not keywords["debounce_key"]:
            keywords.pop("max_delay", None)  # the key's function has exempted this job from debouncing
        return Job(self.topic, payload, **keywords)

    def using(self, **keywords: Unpack[JobKeywords]) -> JobFactory[P]:
        """Return a factory whose jobs have these keyword arguments of `Job`. The task itself is not changed.

        They override the defaults of the decorator, and ``None`` removes one. Keys are plain strings here.

        Raises:
            TypeError: `Job` has no such keyword.
            InvalidJob: A value is invalid. Dependencies and debouncing are checked by `job`.
        """
        if problems := find_unknown(keywords, JobKeywords.__optional_keys__, "keyword of using()"):
            raise mark_misuse(TypeError("; ".join(problems)))
        # Copy an iterator of parents, which the factory's first job would otherwise exhaust.
        given = {name: list(value) if isinstance(value, Iterator) else value for name, value in keywords.items()}
        _validate({name: value for name, value in given.items() if name not in _CHECKED_LATER})
        if problem := _find_hook_mismatch(self, given.get("on_failure")):
            raise InvalidJob(problem)
        inherited = dict(self._keywords)
        if any(given.get(name) not in (None, [], ()) for name in ("available_at", "delay", "depends_on", "after")):
            inherited.update(available_at=None, delay=None)  # a new start time or parents replace the default
        if not keywords.get("debounce_key", True):
            inherited.pop("max_delay", None)
        return JobFactory(self.topic, self._parameters, inherited | given)

    def _tick_keywords(self, payload: Any) -> dict[str, Any]:
        keywords = {name: value for name, value in self._keywords.items() if value}
        for name, value in keywords.items():
            if name in (*CONFLICT_COLUMNS, "depends_on", "after") or isinstance(value, datetime):
                raise InvalidJob(
                    f"this {name} would drop ticks; remove it, or give a Schedule task.using({name}=None) as its topic"
                )
            if isinstance(value, DefaultKey):
                try:
                    keywords[name] = value.render(self._parameters.load(payload))
                except PayloadMismatch as error:
                    raise InvalidJob(f"the payload does not fit the task {self.topic!r}: {error}") from None
                _validate({name: keywords[name]})
            elif isinstance(value, timedelta):
                keywords[name] = format_duration(value)
        return {name: value for name, value in keywords.items() if value}


class Task(JobFactory[P], Generic[P, R]):
    """A function that was decorated with `Queue.task`. Calling it runs the function directly, without a job."""

    __name__: str
    __qualname__: str
    __wrapped__: Callable[P, R]

    def __init__(self, function: Callable[P, R], topic: str | None, keywords: Mapping[str, Any]) -> None:
        injected = _validate_injected(keywords.get("injected", ()))
        functools.update_wrapper(self, function, _FUNCTION_ATTRIBUTES)
        topic = _default_topic(function) if topic is None else validate_topic(topic)
        self.options, defaults = _split_keywords(keywords)
        try:
            parameters = Parameters(function, injected, transactional=self.options.transactional)
        except TypeError as error:
            raise RegistrationError(f"invalid task {topic!r}: {error}") from error.__cause__
        keys = {name: DefaultKey(name, defaults[name], parameters) for name in KEY_COLUMNS if defaults.get(name)}
        super().__init__(topic, parameters, defaults | keys)
        if problem := _find_hook_mismatch(self, defaults.get("on_failure")):
            raise RegistrationError(problem)
        if (self.options.cron or self.options.every) and (required := ", ".join(sorted(parameters.required))):
            raise RegistrationError(f"periodic task {topic!r} gets no arguments: give {required} a default")

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call the function."""
        return self.__wrapped__(*args, **kwargs)

    def __repr__(self) -> str:
        return f"<Task {self.topic}>"

    def __reduce__(self) -> str:
        return self.__qualname__  # by reference, like a function


class TransactionalTask(Task[P, R], Generic[S, P, R]):
    """A `Task` whose function takes a session first, which its jobs do not."""

    if TYPE_CHECKING:

        def __call__(self, /, session: S, *args: P.args, **kwargs: P.kwargs) -> R:  # type: ignore[override]
            """Call the function."""


def parameters_of(task: JobFactory[...]) -> Parameters:
    """Return the parameters of *task*, which are not part of the public API."""
    return task._parameters  # noqa: SLF001


def _find_hook_mismatch(task: JobFactory[...], hook: object) -> str | None:
    """Return why the ``on_failure`` task *hook* could not be called with the arguments of *task*, or ``None``.

    A hook that is given as a topic has no known parameters, and is not checked.
    """
    if isinstance(hook, JobFactory) and (problem := parameters_of(hook).find_mismatch(parameters_of(task))):
        return f"on_failure: {hook.topic!r} does not accept the arguments of {task.topic!r}: {problem}"
    return None


def _default_topic(function: Callable[..., Any]) -> str:
    try:
        return validate_topic(getattr(function, "__name__", "").lstrip("_").lower())
    except InvalidJob:
        raise RegistrationError(f'the name of {function!r} is not a valid topic: use @queue.task("topic")') from None


def _validate(keywords: Mapping[str, Any]) -> None:
    with without_enqueue_hooks():
        Job("task", **keywords)


def _validate_injected(injected: object) -> frozenset[str]:
    names = [injected] if isinstance(injected, str) else injected
    if not isinstance(names, list | tuple | set | frozenset) or not all(isinstance(name, str) for name in names):
        raise ConfigError([f"injected: must be the name of a parameter or a list of them, got {short_repr(injected)}"])
    return frozenset(names)


def _split_keywords(keywords: Mapping[str, Any]) -> tuple[HandlerOptions, dict[str, Any]]:
    """Validate the keywords of the decorator, and return the handler options and the job defaults."""
    if problems := find_unknown(keywords, OPTIONS.keys() | TaskKeywords.__optional_keys__, "option"):
        raise ConfigError(problems)
    given: dict[str, Any] = {"keep_result": True, **keywords}
    given.pop("injected", None)
    defaults = {name: given.pop(name) for name in keywords if name in JobKeywords.__optional_keys__}
    options = HandlerOptions(**given)
    try:
        _validate(defaults | {name: "key" for name in KEY_COLUMNS if callable(defaults.get(name))})
    except InvalidJob as error:
        raise ConfigError([str(error)]) from None
    if defaults.get("concurrency_key") and not any(getattr(options, name) for name in KEY_LIMITS):
        raise ConfigError([f"concurrency_key: has no effect without {' or '.join(KEY_LIMITS)}"])
    return options, defaults


class Parameters:
    """The parameters of a task, without its session and the *injected* ones. Converts arguments to a payload and back.

    Raises:
        TypeError: A worker could not call *function* with the arguments in a payload.
    """

    def __init__(self, function: Callable[..., Any], injected: frozenset[str], *, transactional: bool) -> None:
        check_callable(function)
        self._function, self._injected = function, injected
        self._call_signature = _remove_injected(function, injected)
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

    def bind(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the given arguments by name, or raise `TypeError` as a call would."""
        try:
            # bind() would report a misspelled argument as a missing one.
            arguments = self._signature.bind_partial(*args, **kwargs).arguments
        except TypeError as error:
            raise self._call_error(str(error)) from None
        extra = arguments.pop(self._kwargs, {})
        for name in extra:
            if self._find_codec(name) is None:
                raise self._call_error(f"got an unexpected keyword argument {name!r}{suggest(name, self.names)}")
        if missing := self.required.difference(arguments, extra):
            raise self._call_error(f"missing the argument {min(missing)!r}")
        return dict(**arguments, **extra)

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
        return make_argument_codec(name, hint)
    except TypeError as error:
        raise TypeError(f"parameter {name!r}: {error}") from error.__cause__


class DefaultKey:
    """A key in the decorator of a task: a format string over its arguments, or a function of them.

    Raises:
        ConfigError: The string is malformed or names something that is not a parameter, or the function cannot be
            called with the arguments.
    """

    def __init__(self, keyword: str, key: str | Callable[..., Any], parameters: Parameters) -> None:
        self._key = key
        if isinstance(key, str):
            self._label = f"{keyword}: {short_repr(key)}"
            self._check_template(key, parameters)
        else:
            self._label = f"{keyword}: the function {qualified_name(key)}"
            self._check_function(key, parameters)
        self._defaults = dict(parameters.defaults)
        for name, default in parameters.defaults.items():
            with suppress(Exception):  # a default need not be valid, as in `name: str = None`
                self._defaults |= parameters.convert({name: default})[1]  # the same key as for an explicit value

    def render(self, arguments: dict[str, Any]) -> str | None:
        """Return the key for *arguments*, or raise `InvalidJob`. The exceptions of a function are not caught."""
        arguments = self._defaults | arguments
        key = self._compute(arguments)
        if key and has_masked_secret(key, arguments):
            raise InvalidJob(
                f"{self._label} shows a secret as asterisks, so different jobs would get the same key:"
                " use another argument, or a function that hashes the secret"
            )
        return key

    def _compute(self, arguments: dict[str, Any]) -> str | None:
        if isinstance(self._key, str):
            try:
                return self._key.format_map(arguments)
            except (AttributeError, LookupError, TypeError, ValueError) as error:
                raise InvalidJob(f"{self._label} does not fit the arguments: {error!r}") from None
        key = self._key(**arguments)
        if not isinstance(key, str | None):
            raise InvalidJob(f"{self._label} must return a string or None, got {type(key).__name__}")
        return key

    def _check_template(self, template: str, parameters: Parameters) -> None:
        known = parameters.names
        try:
            fields = [field for _, field, _, _ in string.Formatter().parse(template) if field is not None]
        except ValueError as error:
            raise ConfigError([f"{self._label} is not a format string: {error}"]) from None
        for field in fields:
            if (name := re.split(r"[.\[]", field)[0]) not in known:
                raise ConfigError([f"{self._label} uses {name!r}, which is not a parameter{suggest(name, known)}"])

    def _check_function(self, function: Callable[..., Any], parameters: Parameters) -> None:
        if inspect.iscoroutinefunction(function):
            raise ConfigError([f"{self._label} must not be async"])
        try:
            signature = get_signature(function)
            signature.bind_partial(**dict.fromkeys(parameters.names))
            if not parameters.accepts_other_names:
                signature.bind(**dict.fromkeys([*parameters.required, *parameters.defaults]))
        except (TypeError, ValueError) as error:
            names = ", ".join(sorted(parameters.names))
            problem = f"{self._label} must accept the task's arguments ({names}) as keywords: {error}"
            raise ConfigError([f"{problem}; add **_ for those it ignores, and a default for optional ones"]) from None


# The static types of `Queue.task`


class TaskDecorator(Protocol):
    """Decorates a task that is not transactional."""

    def __call__(self, function: Callable[P, R], /) -> Task[P, R]:
        """Register *function*."""


class TransactionalTaskDecorator(Protocol):
    """Decorates a transactional task."""

    def __call__(self, function: Callable[Concatenate[S, P], R], /) -> TransactionalTask[S, P, R]:
        """Register *function*."""
