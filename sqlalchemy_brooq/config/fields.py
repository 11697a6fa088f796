"""How settings and handler options are declared and validated.

Each one is a `Setting` field of a dataclass. Validation, the ``QUEUE_*`` environment variables, the command-line help
and the reference documentation all derive from these fields.
"""

from __future__ import annotations

import contextlib
import inspect
import ipaddress
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import KW_ONLY, dataclass, field, fields
from datetime import timedelta
from typing import (
    TYPE_CHECKING,
    Any,
    Final,
    Generic,
    Literal,
    NamedTuple,
    TypeVar,
    dataclass_transform,
    get_args,
)

from sqlalchemy_brooq.errors import ConfigError
from sqlalchemy_brooq.util import short_repr, suggest
from sqlalchemy_brooq.util.durations import DurationLike, format_duration, parse_bounded_duration
from sqlalchemy_brooq.util.signatures import get_signature
from sqlalchemy_brooq.util.ticks import validate_cron, validate_timezone

MAX_INTEGER: Final = 2**31 - 1
"""The largest value of PostgreSQL's ``integer`` type."""
NEVER: Final = timedelta.max
"""The stored value of a timeout of ``"never"``. It is so long that comparisons need no special case for it."""
ENV_PREFIX: Final = "QUEUE_"
MAX_TOKEN_LENGTH: Final = 4_096  # HTTP servers reject longer headers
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

_T = TypeVar("_T")
_Stored = TypeVar("_Stored")
_Given = TypeVar("_Given")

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


def check_token(value: object) -> str | None:
    """Return a valid access token, or ``None`` for an empty one; or raise ``ValueError``."""
    token = _check_string(value)
    if len(token) > MAX_TOKEN_LENGTH:
        raise ValueError(f"the token is longer than {MAX_TOKEN_LENGTH} characters")
    if not token.isprintable() or token != token.strip():  # it could not be sent in an HTTP header
        raise ValueError("the token has a line break, an unprintable character or surrounding whitespace")
    return token or None  # an empty token must never grant access


def at_least(minimum: int) -> Rule:
    """Return the rule that a value is not below *minimum*."""
    return Rule(f"at least {minimum}", lambda value: value >= minimum)


def one_of(literal: object) -> Rule:
    """Return the rule that a value is one of the choices of a ``Literal`` type."""
    choices = get_args(literal)
    return Rule(" or ".join(map(repr, choices)), lambda value: value in choices)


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
SECRET: Final = Kind("secret", check_token, display=lambda _: "***")

_UNCONSTRAINED: Final = Rule("", lambda _: True)
POSITIVE: Final = Rule("greater than 0", lambda value: value > timedelta(0))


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


Int = Setting[int, int]
Bool = Setting[bool, bool]
Str = Setting[str, str]
Duration = Setting[timedelta, DurationLike]
OptionalInt = Setting[int | None, int | None]
OptionalStr = Setting[str | None, str | None]
OptionalDuration = Setting[timedelta | None, DurationLike | None]


@dataclass_transform(kw_only_default=True, frozen_default=True, field_specifiers=(field,))
def settings_class(cls: type[_T]) -> type[_T]:
    """Make *cls* a frozen dataclass that keeps the constructor of `Settings`."""
    return dataclass(cls, frozen=True, kw_only=True, init=False, repr=False)


class Settings:
    """A base class whose constructor reports all invalid arguments at once."""

    def __init__(self, **settings: object) -> None:
        vars(self).update(self._load(settings))

    def __repr__(self) -> str:
        values = (
            f"{name}={setting.display(getattr(self, name))!r}" for name, setting in declared_settings(self).items()
        )
        return f"{type(self).__name__}({', '.join(values)})"

    def _load(self, given: dict[str, object]) -> dict[str, Any]:
        """Return the value of each field for the *given* keywords, or raise `ConfigError`."""
        raise NotImplementedError


def declared_settings(owner: Any) -> Mapping[str, Setting[Any, Any]]:
    """Return the `Setting` fields of a dataclass or of its instance, by name."""
    return {each.name: each.default for each in fields(owner) if isinstance(each.default, Setting)}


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


def validate_settings(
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
    problems += find_conflicts(values, given, "default", label)
    problems += find_more(values, given)
    if problems:
        raise ConfigError(problems)
    return values


def find_conflicts(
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
