"""Queue settings (`Config`) and handler options (`HandlerOptions`).

Each one is declared as a `Setting` field. Validation, the ``QUEUE_*`` environment variables, the command-line help and
the reference documentation all derive from these fields.
"""

from __future__ import annotations

import contextlib
import inspect
import ipaddress
import logging
import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, fields, replace
from datetime import timedelta
from itertools import takewhile
from pathlib import Path
from typing import (
    TYPE_CHECKING,
    Any,
    Final,
    Generic,
    Literal,
    NamedTuple,
    Self,
    TypeAlias,
    TypedDict,
    TypeVar,
    dataclass_transform,
    get_args,
)

from sqlalchemy_brooq.errors import ConfigError
from sqlalchemy_brooq.util import short_repr, suggest
from sqlalchemy_brooq.util.durations import MAX_DURATION, DurationLike, format_duration, parse_bounded_duration
from sqlalchemy_brooq.util.log import late_logger
from sqlalchemy_brooq.util.signatures import get_signature
from sqlalchemy_brooq.util.ticks import validate_cron, validate_timezone

MAX_INTEGER: Final = 2**31 - 1
"""The largest value of PostgreSQL's ``integer`` type."""
NEVER: Final = timedelta.max
"""The stored value of a timeout of ``"never"``. It is so long that comparisons need no special case for it."""
SCHEDULE_OPTIONS: Final = ("cron", "every", "timezone", "missed", "catch_up", "overlap")
"""The handler options that are also arguments of `Schedule`."""
ENV_PREFIX: Final = "QUEUE_"
TOKEN_VARIABLE: Final = "QUEUE_API_TOKEN"  # noqa: S105 - the name of a variable
MIN_TOKEN_LENGTH: Final = 16
"""The minimum length of an access token, unless the dashboard can only be reached from its own host."""

_MAX_TOKEN_LENGTH: Final = 4_096  # HTTP servers reject longer headers
_MAX_PORT: Final = 65_535
_BOOLEANS: Final = dict.fromkeys(("1", "true", "yes", "on"), True) | dict.fromkeys(("0", "false", "no", "off"), False)
_ADDRESS_PATTERN: Final = re.compile(r"(?:\[(?P<ipv6>.+)\]|(?P<host>[A-Za-z0-9._-]+)):(?P<port>[0-9]{1,9})")
_RATE_PATTERN: Final = re.compile(r"(?P<count>[1-9][0-9]{0,8}) ?/ ?(?P<period>[0-9a-z.]+)")
_UPPER_BOUNDS: Final = {"attempt_timeout": "max_execution_timeout", "backoff_base": "backoff_max"}
"""Maps a setting to the setting whose value it must not exceed."""
_SYNONYMS: Final = {
    "max_attempts": ("max_retries", "max_tries", "retries", "retry"),
    "attempt_timeout": ("soft_time_limit", "time_limit", "timeout"),
    "retry_on": ("autoretry_for",),
    "delay": ("countdown",),
    "available_at": ("eta",),
    "pool": ("queue", "queue_name"),
    "workers": ("concurrency", "max_concurrency", "worker_concurrency", "threads"),
    "global_concurrency": ("concurrency", "max_concurrency"),
    "local_concurrency": ("concurrency", "max_concurrency"),
}
"""Maps our keywords to their names in other job queues, such as Celery's ``countdown`` for ``delay``.

Error messages use it for "did you mean", where the closest spelling would be a misleading suggestion.
"""
_SERVER_SETTINGS: Final = ("listen_address", "allow_public", "api_token")
"""The settings of the HTTP servers, which a worker inside the application does not start."""

WakeupMode: TypeAlias = Literal["listen", "poll"]
Interrupt: TypeAlias = Literal["cooperative", "raise"]
OnInvalid: TypeAlias = Literal["retry", "dead"]
Missed: TypeAlias = Literal["latest", "all"]
Overlap: TypeAlias = Literal["allow", "skip"]
RetryOn: TypeAlias = type[BaseException] | tuple[type[BaseException], ...] | Callable[[Any], bool]

_T = TypeVar("_T")
_Stored = TypeVar("_Stored")
_Given = TypeVar("_Given")

_logger = logging.getLogger(__name__)
_warned_variables: set[str] = set()


# Value types


class Kind(NamedTuple):
    """The type of a setting, such as integer or duration: how its values are validated, parsed and displayed."""

    name: str
    check: Callable[[Any], object]
    """Returns the value to store, or raises ``ValueError`` (also for a value of the wrong type)."""
    parse: Callable[[str], object] = str
    """Converts the text of an environment variable. Invalid text is returned unchanged, so that `check` rejects it."""
    display: Callable[[Any], object] = lambda value: value


class Rule(NamedTuple):
    """A constraint on a value. *text* completes the phrase "must be ..."."""

    text: str
    test: Callable[[Any], bool]


class Derived(NamedTuple):
    """A default that is computed from the settings declared before it. *text* is the documented formula."""

    text: str
    compute: Callable[[Mapping[str, Any]], timedelta]


def _check_integer(value: object) -> int:
    if not isinstance(value, int) or isinstance(value, bool):
        raise ValueError(f"must be an integer, got {short_repr(value)}")  # noqa: TRY004
    if value > MAX_INTEGER:
        raise ValueError(f"must be at most {MAX_INTEGER}, got {short_repr(value)}")
    return int(value)


def _check_integer_or_auto(value: object) -> object:
    if value == "auto":
        return value
    if not isinstance(value, int) or isinstance(value, bool):
        raise ValueError(f"must be an integer or 'auto', got {short_repr(value)}")  # noqa: TRY004
    return _check_integer(value)


def _check_timeout(value: Any) -> timedelta:
    return NEVER if value in ("never", NEVER) else parse_bounded_duration(value)


def format_timeout(duration: timedelta) -> str:
    """Like `format_duration`, for a value that may be `NEVER`."""
    return "never" if duration == NEVER else format_duration(duration)


def _is_sync_function(value: Any, *arguments: str) -> bool:
    try:
        get_signature(value).bind(*arguments)
    except (TypeError, ValueError):
        return False
    return not inspect.iscoroutinefunction(value)


def _check_retry_on(value: object) -> object:
    classes = value if isinstance(value, tuple) else (value,)
    if all(isinstance(cls, type) and issubclass(cls, BaseException) for cls in classes):
        return value
    if not isinstance(value, type) and _is_sync_function(value, "error"):
        return value
    raise ValueError(f"must be an exception class, a tuple of them or a sync function (error), got {short_repr(value)}")


def _check_backoff(value: Any) -> object:
    if isinstance(value, list | tuple) and value:
        return tuple(map(parse_bounded_duration, value))
    if _is_sync_function(value, "attempt", "error"):
        return value
    raise ValueError(f"must be a list like ['10s', '5m'] or a sync function (attempt, error), got {short_repr(value)}")


def _check_boolean(value: object) -> bool:
    if not isinstance(value, bool):
        raise ValueError(f"must be True or False, got {short_repr(value)}")  # noqa: TRY004
    return value


def _check_string(value: object) -> str:
    if not isinstance(value, str):
        raise ValueError(f"must be a string, got {type(value).__name__}")  # noqa: TRY004
    return value


def _check_address(value: object) -> object:
    if value != "off":
        host_and_port(_check_string(value))
    return value


def _check_rate(value: object) -> object:
    parse_rate(value)
    return value


def _check_token(value: object) -> str | None:
    token = _check_string(value)
    if len(token) > _MAX_TOKEN_LENGTH:
        raise ValueError(f"the token is longer than {_MAX_TOKEN_LENGTH} characters")
    if not token.isprintable() or token != token.strip():  # it could not be sent in an HTTP header
        raise ValueError("the token has a line break, an unprintable character or surrounding whitespace")
    return token or None  # an empty token must never grant access


def _at_least(minimum: int) -> Rule:
    return Rule(f"at least {minimum}", lambda value: value >= minimum)


def _one_of(literal: object) -> Rule:
    choices = get_args(literal)
    return Rule(" or ".join(map(repr, choices)), lambda value: value in choices)


def _same_as(name: str) -> Derived:
    return Derived(name, lambda values: values[name])


def _default_retention_period(values: Mapping[str, Any]) -> timedelta:
    ttls = [ttl for state in ("done", "dead", "canceled") if (ttl := values[f"retention_ttl_{state}"])]
    return min(max(min(ttls, default=timedelta(0)) / 100, timedelta(minutes=1)), timedelta(hours=1))


INTEGER: Final = Kind("integer", _check_integer, lambda text: int(text) if re.fullmatch(r"[+-]?[0-9]+", text) else text)
INTEGER_OR_AUTO: Final = Kind("integer or auto", _check_integer_or_auto, INTEGER.parse)
DURATION: Final = Kind("duration", parse_bounded_duration, display=format_duration)
TIMEOUT: Final = Kind("duration or never", _check_timeout, display=format_timeout)
BOOLEAN: Final = Kind("boolean", _check_boolean, lambda text: _BOOLEANS.get(text.lower(), text))
STRING: Final = Kind("string", _check_string)
RETRY_ON: Final = Kind("exception class, tuple or function", _check_retry_on)
BACKOFF: Final = Kind("list or function", _check_backoff)
RATE: Final = Kind("rate", _check_rate)
ADDRESS: Final = Kind("address", _check_address)
CRON: Final = Kind("cron expression", lambda value: validate_cron(_check_string(value)))
TIME_ZONE: Final = Kind("time zone", lambda value: validate_timezone(_check_string(value)))
SECRET: Final = Kind("secret", _check_token, display=lambda _: "***")

_UNCONSTRAINED: Final = Rule("", lambda _: True)
_POOL_NAME: Final = Rule("a name of letters, digits and . - _", lambda name: bool(re.fullmatch(r"\w[\w.-]*", name)))
_AT_LEAST_A_SECOND: Final = Rule("at least 1s", lambda value: value >= timedelta(seconds=1))
_POSITIVE: Final = Rule("greater than 0", lambda value: value > timedelta(0))


# Declarations


@dataclass(eq=False)
class Setting(Generic[_Stored, _Given]):
    """The declaration of a setting or handler option. It accepts ``None`` if its default is ``None``.

    Type checkers see a descriptor, so a field can accept ``"30s"`` and be read as a ``timedelta``. At runtime the value
    is an ordinary instance attribute.
    """

    kind: Kind
    default: object = None
    """The default as a user would write it, such as ``"30s"``.

    If the setting has a `derived` default, this is the placeholder that selects it: ``None`` or ``"0"``.
    """
    rule: Rule = _UNCONSTRAINED
    _: KW_ONLY
    help: str
    derived: Derived | None = None
    limits: Literal["topic", "key"] | None = None
    """For an option that limits claims: whether it applies to the whole topic, or to each ``concurrency_key``."""

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = name
        self.variable = ENV_PREFIX + name.upper()

    if TYPE_CHECKING:

        def __get__(self, instance: object, owner: type) -> _Stored: ...
        def __set__(self, instance: object, value: _Given) -> None: ...

    @property
    def default_text(self) -> str:
        """The default as shown in help and documentation."""
        text = "none" if self.default is None else str(self.default)
        if self.derived is None:
            return text
        return self.derived.text if self.default is None else f"{text} = {self.derived.text}"

    def parse(self, text: str) -> object:
        """Convert the value of an environment variable, without validating it."""
        if self.kind is SECRET:
            return text
        text = text.strip()
        return None if self.default is None and text.lower() == "none" else self.kind.parse(text)

    def validate(self, value: object) -> object:
        """Return the value to store for *value*, or raise ``ValueError``."""
        if value is None and self.default is None:
            return None
        value = self.kind.check(value)
        if not self.rule.test(value):
            raise ValueError(f"must be {self.rule.text}, got {short_repr(self.display(value))}")
        return value

    def display(self, value: object) -> object:
        """Return a stored value for display, with durations as strings and secrets masked."""
        return None if value is None else self.kind.display(value)


_Int = Setting[int, int]
_Prefetch = Setting[int | Literal["auto"], int | Literal["auto"]]
_Bool = Setting[bool, bool]
_Str = Setting[str, str]
_Duration = Setting[timedelta, DurationLike]
_DerivedDuration = Setting[timedelta, DurationLike | None]
_OptionalInt = Setting[int | None, int | None]
_OptionalStr = Setting[str | None, str | None]
_OptionalDuration = Setting[timedelta | None, DurationLike | None]
_BackoffFunction = Callable[[int, Any], DurationLike]
_Backoff = Sequence[DurationLike] | _BackoffFunction


@dataclass_transform(kw_only_default=True, frozen_default=True, field_specifiers=(field,))
def _settings_class(cls: type[_T]) -> type[_T]:
    """Make *cls* a frozen dataclass that keeps the constructor of `_Settings`."""
    return dataclass(cls, frozen=True, kw_only=True, init=False, repr=False)


class _Settings:
    """A base class whose constructor reports all invalid arguments at once."""

    def __init__(self, **settings: object) -> None:
        vars(self).update(self._load(settings))

    def __repr__(self) -> str:
        values = (f"{name}={setting.display(getattr(self, name))!r}" for name, setting in _declared(self).items())
        return f"{type(self).__name__}({', '.join(values)})"

    def _load(self, given: dict[str, object]) -> dict[str, Any]:
        return _validate(_declared(self), given, noun="option", find_more=_find_ignored_options)


def _declared(owner: Any) -> Mapping[str, Setting[Any, Any]]:
    return {each.name: each.default for each in fields(owner) if isinstance(each.default, Setting)}


@_settings_class
class Config(_Settings):
    """The settings of a queue, given as keyword arguments. Instances are immutable.

    Most applications change only a few: ``workers`` for throughput, ``max_attempts`` for retries, ``attempt_timeout``
    and ``shutdown_grace`` for long jobs, and ``retention_ttl`` for the size of the table.

    A duration is a ``timedelta`` or a string with a unit, such as ``"30s"`` or ``"1h30m"``; the attribute is always a
    ``timedelta``, which is ``timedelta.max`` for a timeout of ``"never"``. Defaults that derive from other settings are
    recomputed by ``dataclasses.replace``.

    Raises:
        ConfigError: Some settings are invalid. All problems are listed.
    """

    # The names of the settings whose value was derived. `_drop_copied_defaults` needs this to be the first field.
    _derived: frozenset[str] = field(default=frozenset(), compare=False)

    workers: _Int = Setting(INTEGER, 2, _at_least(1), help="How many handlers run at the same time in this process.")
    prefetch: _Prefetch = Setting(
        INTEGER_OR_AUTO,
        "auto",
        Rule("at least 0, or 'auto'", lambda value: value == "auto" or value >= 0),
        help="How many jobs this process claims before a slot is free; with auto, only as many as it can start soon.",
    )
    poll_interval: _Duration = Setting(
        DURATION, "1s", _POSITIVE, help="How often an idle worker polls for jobs, plus a random jitter of up to half."
    )
    wakeup: Setting[WakeupMode, WakeupMode] = Setting(
        STRING,
        "listen",
        _one_of(WakeupMode),
        help="With listen, PostgreSQL notifies workers of new jobs; with poll, they only poll.",
    )
    lease: _Duration = Setting(
        DURATION, "2m", _POSITIVE, help="How long a worker holds a job without renewing the lease."
    )
    attempt_timeout: _Duration = Setting(
        TIMEOUT,
        "1m",
        _POSITIVE,
        help="How long a handler may run before it is interrupted; never turns both limits off.",
    )
    max_execution_timeout: _Duration = Setting(
        TIMEOUT, "5m", _POSITIVE, help="How long until an attempt fails, even if its handler is still running."
    )
    backoff_base: _Duration = Setting(
        DURATION, "1s", _POSITIVE, help="The delay after the first failure; it doubles with each further failure."
    )
    backoff_max: _Duration = Setting(DURATION, "1m", _POSITIVE, help="The maximum retry delay, also for RetryLater.")
    max_attempts: _Int = Setting(INTEGER, 5, _at_least(1), help="How many failed attempts make a job dead.")
    max_requeues: _OptionalInt = Setting(
        INTEGER, None, _at_least(1), help="How many expired leases a job survives; unlimited by default."
    )
    reaper_period: _DerivedDuration = Setting(
        DURATION,
        rule=_POSITIVE,
        derived=Derived("max(5s, lease/4)", lambda values: max(timedelta(seconds=5), values["lease"] / 4)),
        help="How often a worker checks for expired leases.",
    )
    watchdog_grace: _DerivedDuration = Setting(
        DURATION,
        rule=_POSITIVE,
        derived=_same_as("lease"),
        help="How long an interrupted handler may keep running before it counts as hung.",
    )
    shutdown_grace: _Duration = Setting(
        DURATION, "30s", help="How long a stopping worker waits for running handlers before it interrupts them."
    )
    retention_ttl: _Duration = Setting(DURATION, "30d", help="How long finished jobs are kept; 0 keeps them forever.")
    retention_ttl_done: _DerivedDuration = Setting(
        DURATION, derived=_same_as("retention_ttl"), help="How long done jobs are kept."
    )
    retention_ttl_dead: _DerivedDuration = Setting(
        DURATION, derived=_same_as("retention_ttl"), help="How long dead jobs are kept."
    )
    retention_ttl_canceled: _DerivedDuration = Setting(
        DURATION, derived=_same_as("retention_ttl"), help="How long canceled jobs are kept."
    )
    retention_batch: _Int = Setting(INTEGER, 1000, _at_least(1), help="How many jobs retention deletes at a time.")
    retention_period: _Duration = Setting(
        DURATION,
        "0",
        derived=Derived("min(max(ttl/100, 1m), 1h)", _default_retention_period),
        help="How often retention runs; 0 derives it from the shortest retention_ttl.",
    )
    listen_address: _Str = Setting(
        ADDRESS,
        "127.0.0.1:8090",
        help="The address of /healthz and /metrics; port 0 takes any free port, off disables them.",
    )
    allow_public: _Bool = Setting(BOOLEAN, False, help="Whether the process may listen on a non-loopback address.")
    api_token: _OptionalStr = Setting(SECRET, help="The token for the dashboard and the HTTP API.")

    @classmethod
    def from_env(cls, environ: Mapping[str, str] | None = None, **overrides: Any) -> Self:
        """Read the settings from the ``QUEUE_*`` environment variables.

        An empty variable counts as unset. An unknown variable is logged as a warning, once per process.

        Args:
            environ: The variables; ``os.environ`` by default.
            overrides: Settings that take precedence over their variables.

        Raises:
            ConfigError: Some settings are invalid. All problems are listed, by variable name.
        """
        environ = os.environ if environ is None else environ
        _warn_about_unknown_variables(environ)
        given, problems = dict(overrides), []
        for name, origin in find_origins(environ).items():
            if name not in overrides:
                try:
                    given[name] = _read_setting(SETTINGS[name], origin, environ)
                except ValueError as error:
                    problems.append(f"{SETTINGS[name].variable}{'_FILE' if origin.kind == 'file' else ''}: {error}")
        try:
            _validate(SETTINGS, given, label=lambda name: name if name in overrides else SETTINGS[name].variable)
        except ConfigError as error:
            problems += error.problems
        if problems:
            raise ConfigError(problems)
        return cls(**given)

    @property
    def listen(self) -> tuple[str, int] | None:
        """The host and port of ``listen_address``, or ``None`` if it is "off"."""
        return None if self.listen_address == "off" else host_and_port(self.listen_address)

    def _load(self, given: dict[str, Any]) -> dict[str, Any]:
        if "_derived" in given:  # only dataclasses.replace() passes it
            given = _drop_copied_defaults(given)
        values = _validate(_declared(self), given)
        derived = []
        for name, setting in SETTINGS.items():
            if setting.derived and values[name] == setting.validate(setting.default):
                values[name] = setting.derived.compute(values)
                derived.append(name)
        if "max_execution_timeout" not in given:
            derived.append("max_execution_timeout")
            if values["attempt_timeout"] == NEVER:
                values["max_execution_timeout"] = NEVER
        return values | {"_derived": frozenset(derived)}


SETTINGS: Final = _declared(Config)


def _drop_copied_defaults(given: dict[str, Any]) -> dict[str, Any]:
    """Return the keywords from ``dataclasses.replace`` without the derived defaults that it copied from the old object.

    Those defaults must be computed again, but a value from the caller must stay, even if it is the same object. Only
    the order tells them apart: ``replace`` passes the caller's keywords first, and then copies the other fields,
    beginning with ``_derived``.
    """
    from_caller = set(takewhile(lambda name: name != "_derived", given))
    copied_defaults = given["_derived"] - from_caller
    return {name: value for name, value in given.items() if name != "_derived" and name not in copied_defaults}


@_settings_class
class _HandlerOnlyOptions(_Settings):
    """The handler options that have no queue-wide setting."""

    transactional: _Bool = Setting(BOOLEAN, False, help="Whether the outcome commits with the handler's own changes.")
    keep_result: _Bool = Setting(BOOLEAN, False, help="Whether the handler's return value is stored with the job.")
    keep_payload: _Bool = Setting(BOOLEAN, True, help="Whether a done job keeps its payload, which a replay needs.")
    retry_on: Setting[RetryOn | None, RetryOn | None] = Setting(
        RETRY_ON, help="The exceptions to retry, by default all; any other makes the job dead."
    )
    backoff: Setting[tuple[timedelta, ...] | _BackoffFunction | None, _Backoff | None] = Setting(
        BACKOFF, help="The exact retry delays, of which the last repeats, or a function of the attempt and the error."
    )
    interrupt: Setting[Interrupt, Interrupt] = Setting(
        STRING,
        "cooperative",
        _one_of(Interrupt),
        help="How a sync handler is interrupted: it checks its claim, or an exception is raised in its thread.",
    )
    on_invalid: Setting[OnInvalid, OnInvalid] = Setting(
        STRING, "retry", _one_of(OnInvalid), help="Whether a job with an invalid payload is retried or dead."
    )
    cron: _OptionalStr = Setting(CRON, help="When to enqueue a periodic job of the topic.")
    every: _OptionalDuration = Setting(DURATION, None, _AT_LEAST_A_SECOND, help="An interval to use instead of cron.")
    timezone: _Str = Setting(TIME_ZONE, "UTC", help="The time zone of cron.")
    missed: Setting[Missed, Missed] = Setting(
        STRING, "latest", _one_of(Missed), help="Which missed ticks fire after downtime."
    )
    catch_up: _Duration = Setting(DURATION, "1d", help="How old a missed tick may be and still fire.")
    overlap: Setting[Overlap, Overlap] = Setting(
        STRING, "allow", _one_of(Overlap), help="Whether a tick fires while the previous job is unfinished."
    )
    pool: _Str = Setting(STRING, "default", _POOL_NAME, help="The group of topics that run --pool selects.")
    local_concurrency: _OptionalInt = Setting(
        INTEGER, None, _at_least(1), help="How many slots the topic may occupy in each process.", limits="topic"
    )
    global_concurrency: _OptionalInt = Setting(
        INTEGER, None, _at_least(1), help="How many jobs of the topic may run across all workers.", limits="topic"
    )
    key_concurrency: _OptionalInt = Setting(
        INTEGER, None, _at_least(1), help="How many jobs of the topic may run per concurrency_key.", limits="key"
    )
    fifo: _Bool = Setting(
        BOOLEAN, False, help="Whether the jobs of each concurrency_key run one at a time, in order.", limits="key"
    )
    rate_limit: _OptionalStr = Setting(
        RATE, help="How fast all workers together may claim, such as 100/s or 5/10s.", limits="topic"
    )
    rate_burst: _OptionalInt = Setting(
        INTEGER,
        None,
        _at_least(1),
        help="How many unused claims are saved up; by default, a tenth of a second's worth.",
        limits="topic",
    )
    key_rate_limit: _OptionalStr = Setting(
        RATE, help="How fast all workers together may claim per concurrency_key, such as 10/s.", limits="key"
    )


@_settings_class
class HandlerOptions(_HandlerOnlyOptions):
    """The options of a handler, given as keyword arguments. ``None`` selects the queue's setting.

    The most common options are ``transactional`` for writes that happen exactly once, ``max_attempts`` and ``backoff``
    for retries, ``attempt_timeout`` for long jobs, ``cron`` for periodic ones, and ``rate_limit`` for an API's quota.

    Durations are given as for `Config`. Instances are immutable.

    Raises:
        ConfigError: Some options are invalid. All problems are listed.
    """

    max_attempts: _OptionalInt = replace(SETTINGS["max_attempts"], default=None)
    attempt_timeout: _OptionalDuration = replace(SETTINGS["attempt_timeout"], default=None)
    max_execution_timeout: _OptionalDuration = replace(SETTINGS["max_execution_timeout"], default=None)
    backoff_base: _OptionalDuration = replace(SETTINGS["backoff_base"], default=None)
    backoff_max: _OptionalDuration = replace(SETTINGS["backoff_max"], default=None)
    max_requeues: _OptionalInt = replace(SETTINGS["max_requeues"], default=None)

    def resolve(self, config: Config) -> ResolvedOptions:
        """Return these options, with each ``None`` replaced by the setting in *config*.

        An ``attempt_timeout`` or ``backoff_base`` above the queue's maximum raises that maximum for this handler.

        Raises:
            ConfigError: An option conflicts with a setting.

        :meta private:
        """
        own = {name: value for name, value in vars(self).items() if value is not None}
        values = {name: getattr(config, name) for name in SETTINGS} | own
        if self.backoff_max is None:
            values["backoff_max"] = max(config.backoff_max, values["backoff_base"])
        if self.max_execution_timeout is None and values["attempt_timeout"] == NEVER:
            values["max_execution_timeout"] = NEVER
        elif self.max_execution_timeout is None and values["attempt_timeout"] > config.max_execution_timeout:
            # Keep the time that an interrupted handler has to return.
            grace = config.max_execution_timeout - config.attempt_timeout
            values["max_execution_timeout"] = min(values["attempt_timeout"] + grace, MAX_DURATION)
        if problems := list(_find_conflicts(values, own, "queue setting")):
            raise ConfigError(problems)
        return ResolvedOptions(**values)


OPTIONS: Final = _declared(HandlerOptions)
LIMITS: Final = tuple(name for name, option in OPTIONS.items() if option.limits)
"""The options that limit claims. Workers publish them, so that operators can see why a job is waiting."""
KEY_LIMITS: Final = tuple(name for name in LIMITS if OPTIONS[name].limits == "key")
RATE_LIMITS: Final = tuple(name for name in LIMITS if OPTIONS[name].kind is RATE)


class ResolvedOptions(_HandlerOnlyOptions, Config):
    """The queue's settings, overridden and extended by the options of one handler."""


_settings_class(ResolvedOptions)  # as a decorator, it would make mypy read inherited durations as strings


class CallKeywords(TypedDict, total=False):
    """The handler options except ``transactional``, as a ``TypedDict`` for annotating ``**options``.

    Type checkers cannot derive keyword arguments from a dataclass, so this repeats the fields of `HandlerOptions`.
    """

    max_attempts: int | None
    attempt_timeout: DurationLike | None
    max_execution_timeout: DurationLike | None
    backoff_base: DurationLike | None
    backoff_max: DurationLike | None
    max_requeues: int | None
    keep_result: bool
    keep_payload: bool
    retry_on: RetryOn | None
    backoff: _Backoff | None
    interrupt: Interrupt
    on_invalid: OnInvalid
    cron: str | None
    every: DurationLike | None
    timezone: str
    missed: Missed
    catch_up: DurationLike
    overlap: Overlap
    pool: str
    local_concurrency: int | None
    global_concurrency: int | None
    key_concurrency: int | None
    fifo: bool
    rate_limit: str | None
    rate_burst: int | None
    key_rate_limit: str | None


class HandlerKeywords(CallKeywords, total=False):
    """The keyword arguments of `Queue.handler` and `Queue.register`: the options of `HandlerOptions`."""

    transactional: bool


# Validation


def find_unknown(names: Iterable[str], known: Collection[str], noun: str) -> list[str]:
    """Return a message, with a suggestion if there is one, for each of *names* that is not *known*."""
    return [f"{name}: unknown {noun}{suggest_name(name, known)}" for name in names if name not in known]


def suggest_name(name: str, known: Collection[str], spell: Callable[[str], str] = str, prefix: str = "") -> str:
    """Return ``", did you mean X?"`` for the unknown setting or option *name*, or an empty string.

    Names from other job queues are looked up in `_SYNONYMS` first, and then similar spellings among the *known* names.
    *spell* converts a keyword to the form of *name*, as ``str.upper`` does for an environment variable.
    """
    ours = [spell(keyword) for keyword, synonyms in _SYNONYMS.items() if name in map(spell, synonyms)]
    matches = [prefix + each for each in ours if each in known]
    return f", did you mean {' or '.join(matches)}?" if matches else suggest(name, known, prefix)


def _validate(
    settings: Mapping[str, Setting[Any, Any]],
    given: Mapping[str, object],
    label: Callable[[str], str] = str,
    noun: str = "setting",
    find_more: Callable[[Mapping[str, Any], Mapping[str, object]], Iterable[str]] = lambda _values, _given: (),
) -> dict[str, Any]:
    """Return the validated *given* value or the default for each of *settings*, or raise `ConfigError`.

    *label* returns what a setting is called in messages, such as its environment variable. *find_more* is a further
    check: it gets the valid values and the *given* ones, and yields messages.
    """
    values: dict[str, Any] = {}
    problems = find_unknown(given, settings, noun)
    for name, setting in settings.items():
        try:
            values[name] = setting.validate(given.get(name, setting.default))
        except ValueError as error:
            problems.append(f"{label(name)}: {error}")
    problems += _find_conflicts(values, given, "default", label)
    problems += find_more(values, given)
    if problems:
        raise ConfigError(problems)
    return values


def _find_conflicts(
    values: Mapping[str, Any], given: Mapping[str, object], fallback: str, label: Callable[[str], str] = str
) -> Iterator[str]:
    """Yield a message for each pair of *values* that cannot be combined, such as ``cron`` and ``every``.

    A message marks a value that was not *given* with *fallback*, which names its source, such as ``"default"``.
    """

    def describe(name: str) -> str:
        return format_timeout(values[name]) + ("" if name in given else f" ({fallback})")

    for name, bound in _UPPER_BOUNDS.items():
        if values.get(name) == NEVER and bound not in given:
            continue  # "never" also turns off an upper bound that was not given
        if values.get(name) and values.get(bound) and values[name] > values[bound]:
            yield f"{label(name)}: {describe(name)} must not exceed {label(bound)}, which is {describe(bound)}"

    if values.get("cron") and values.get("every"):
        yield "cron: a schedule needs either cron or every, got both"

    address = values.get("listen_address", "off")
    if address != "off" and not values.get("allow_public") and not is_loopback(host_and_port(address)[0]):
        yield (
            f"{label('listen_address')}: {short_repr(address)} is not a loopback address, so other hosts could reach"
            f" it: use 127.0.0.1, or allow it with {label('allow_public')}"
        )


def _find_ignored_options(values: Mapping[str, Any], given: Mapping[str, object]) -> Iterator[str]:
    if given.get("cron") or given.get("every"):
        yield from find_ignored_timing(values)
    else:
        for name in SCHEDULE_OPTIONS:
            if name in values and values[name] != OPTIONS[name].validate(OPTIONS[name].default):
                yield f"{name}: has no effect without cron or every"
    if values.get("rate_burst") and given.get("rate_limit") is None:
        yield "rate_burst: has no effect without a rate_limit; add one, such as '100/s'"
    if values.get("fifo") and values.get("key_concurrency") not in (None, 1):
        yield "key_concurrency: has no effect with fifo, which runs one job per key at a time; remove one"
    if isinstance(values.get("backoff"), tuple) and given.get("backoff_base") is not None:
        yield "backoff_base: has no effect with a list in backoff, which gives the exact delays; remove one"


def find_ignored_timing(values: Mapping[str, Any]) -> Iterator[str]:
    """Yield a message for each schedule option in *values* that has no effect, such as ``timezone`` with ``every``."""
    if values.get("every") and values.get("timezone", "UTC") != "UTC":
        yield (
            f"timezone: {values['timezone']!r} has no effect with every, which counts from the Unix epoch;"
            " for a local time, use cron, such as '0 0 * * *'"
        )
    if values.get("missed") == "all" and values.get("overlap") == "skip":
        yield "missed: 'all' has no effect with overlap='skip', which fires one tick at a time; remove one"


# Environment variables


class Origin(NamedTuple):
    """Where the environment defines a setting."""

    kind: str
    """``environment``, ``file`` or ``credential``."""
    name: str
    """The name of the variable, or the path of the file."""


def find_origins(environ: Mapping[str, str]) -> dict[str, Origin]:
    """Return the origin of each setting that *environ* defines."""
    found = {}
    for name, setting in SETTINGS.items():
        # A systemd credential applies to the whole service, so a variable overrides it.
        if environ.get(setting.variable, "").strip():
            found[name] = Origin("environment", setting.variable)
        elif setting.kind is SECRET and (file := find_secret_file(environ, setting.variable)):
            found[name] = file
    return found


def find_secret_file(environ: Mapping[str, str], variable: str) -> Origin | None:
    """Return the file that holds a secret: the path in ``<variable>_FILE``, or else a systemd credential."""
    if path := environ.get(f"{variable}_FILE", "").strip():
        return Origin("file", path)
    directory = environ.get("CREDENTIALS_DIRECTORY", "").strip()
    credential = Path(directory, variable)
    return Origin("credential", str(credential)) if directory and credential.is_file() else None


def _read_setting(setting: Setting[Any, Any], origin: Origin, environ: Mapping[str, str]) -> object:
    if origin.kind != "environment":
        return _read_token(origin.name)
    if setting.kind is SECRET and environ.get(f"{setting.variable}_FILE", "").strip():
        raise ValueError(f"{setting.variable}_FILE is also set: use only one of them")
    return setting.parse(environ[setting.variable])


def _read_token(path: str) -> str:
    try:
        with Path(path).open("rb") as file:
            content = file.read(4 * _MAX_TOKEN_LENGTH)  # bounded, because the path may be a device
    except OSError as error:
        raise ValueError(f"cannot read {short_repr(path)}: {error.strerror}") from None
    token = _check_token(content.decode(errors="surrogateescape").removesuffix("\n").removesuffix("\r"))
    if token is None:
        raise ValueError(f"{short_repr(path)} is empty")
    return token


def _warn_about_unknown_variables(environ: Mapping[str, str]) -> None:
    known = ["API_TOKEN_FILE", *map(str.upper, SETTINGS)]
    for variable in sorted(environ.keys() - _warned_variables):
        name = variable.removeprefix(ENV_PREFIX)
        if name != variable and name not in known and environ[variable]:
            _warned_variables.add(variable)
            hint = suggest_name(name, known, str.upper, ENV_PREFIX)
            _logger.warning("%s: unknown setting, it has no effect%s", variable, hint)


def warn_about_unread_variables(config: Config) -> None:
    """Warn about each ``QUEUE_*`` variable that is set but ignored, because *config* has the default for its setting.

    This happens when an application calls `Queue.run` or `Queue.start` without ``Config.from_env()``.
    """
    defaults = Config()
    for name, origin in find_origins(os.environ).items():
        setting, value = SETTINGS[name], getattr(config, name)
        if name in _SERVER_SETTINGS or value != getattr(defaults, name):
            continue
        with contextlib.suppress(ValueError):  # an invalid variable is not in effect either
            wanted = setting.validate(_read_setting(setting, origin, os.environ))
            if wanted in (value, setting.validate(setting.default)):
                continue
        late_logger(__name__).warning(
            "%s is set, but this queue runs with %s=%s: to use the QUEUE_* variables in your own process,"
            " pass Config.from_env() to Queue()",
            setting.variable,
            name,
            setting.display(value),
        )


# Conversions


def parse_rate(text: object) -> float:
    """Convert a rate such as ``"12/m"`` or ``"5/10s"`` to a number per second, or raise ``ValueError``."""
    if isinstance(text, str) and (match := _RATE_PATTERN.fullmatch(text)):
        count, period = match.groups()
        with contextlib.suppress(ValueError, ZeroDivisionError):
            return int(count) / parse_bounded_duration(f"1{period}" if period.isalpha() else period).total_seconds()
    raise ValueError(f"must be a count per period, such as '100/s', '12/m' or '5/10s', got {short_repr(text)}")


def host_and_port(text: str) -> tuple[str, int]:
    """Split an address such as ``127.0.0.1:8090`` or ``[::1]:8090`` into host and port, or raise ``ValueError``."""
    match = _ADDRESS_PATTERN.fullmatch(text)
    if match is None or (match["ipv6"] and not isinstance(_parse_ip(match["ipv6"]), ipaddress.IPv6Address)):
        raise ValueError(f"{short_repr(text)} is not host:port, such as '127.0.0.1:8090' or '[::1]:8090'")
    port = int(match["port"])
    if port > _MAX_PORT:
        raise ValueError(f"the port must be at most {_MAX_PORT}, got {port}")
    return match["ipv6"] or match["host"], port


def is_loopback(host: str) -> bool:
    """Return whether *host* is ``localhost`` or a loopback IP address. Host names are not resolved."""
    address = _parse_ip(host)
    if address is None:
        return host.lower() == "localhost"
    return (getattr(address, "ipv4_mapped", None) or address).is_loopback


def _parse_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def server_timeout(duration: timedelta) -> int:
    """Return *duration* in milliseconds for a PostgreSQL timeout, rounded up because 0 disables the timeout."""
    return min(-(-duration // timedelta(milliseconds=1)), MAX_INTEGER)
