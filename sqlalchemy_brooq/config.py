"""`Config` for the settings of a queue, `HandlerOptions` for the options of a handler, and both combined.

The objects can't be changed, and all values are validated together when an object is created. The rules are in
`settings`. Only `Config.from_env` reads the environment.
"""

from __future__ import annotations

import difflib
import ipaddress
import logging
import os
import re
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import timedelta
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final, NamedTuple, Self, TypedDict, Unpack, cast

from sqlalchemy_brooq.errors import ConfigError
from sqlalchemy_brooq.util.durations import DurationLike, format_duration, parse_duration, short_repr

# The types of settings: how a value is validated and parsed, and rules such as "1 or more".
#
# Each error message has the value, the rule, and what to write instead.


MAX_INTEGER: Final = 2**31 - 1
"""The largest number of PostgreSQL's type ``integer``."""
MAX_DURATION: Final = timedelta(days=36_500)
"""A century. Python can't wait for much longer, and its ``datetime`` ends with the year 9999."""
MAX_TOKEN: Final = 4_096
"""The most characters of a token. HTTP servers refuse longer headers."""
OFF: Final = "off"
"""The value of an address that means: don't listen."""
_MILLISECOND: Final = timedelta(milliseconds=1)
_FLAGS: Final = dict.fromkeys(("1", "true", "yes", "on"), True) | dict.fromkeys(("0", "false", "no", "off"), False)
_HOST: Final = re.compile(r"[A-Za-z0-9._-]+")
_ADDRESS: Final = re.compile(r"(?:\[(?P<six>[^\[\]]+)\]|(?P<host>[^\[\]:]+)):(?P<port>[0-9]{1,9})")


# How each kind is read. Each function returns the value as it is stored, or raises a ValueError whose
# text begins with the value (never with a secret). A wrong type is a ValueError too: one kind of refusal to collect.


def server_timeout(duration: timedelta) -> int:
    """Return *duration* in milliseconds, for PostgreSQL's timeouts.

    It is rounded up, since 0 means that there is no limit.
    """
    return min(-(-duration // _MILLISECOND), MAX_INTEGER)


def _integer(value: object) -> int:
    if not isinstance(value, int) or isinstance(value, bool):
        raise ValueError(f"{short_repr(value)} is not an int: write a whole number, such as 4")  # noqa: TRY004 - see above
    if abs(value) > MAX_INTEGER:
        raise ValueError(f"{short_repr(value)} is out of range: at most {MAX_INTEGER}")
    return int(value)


def _integer_text(text: str) -> int:
    try:
        if re.fullmatch(r"[+-]?[0-9]+", text):
            return int(text)
    except ValueError:  # more digits than Python is ready to read
        raise ValueError(f"{short_repr(text)} is out of range: at most {MAX_INTEGER}") from None
    raise ValueError(f"{short_repr(text)} is not a whole number: write digits, such as 4")


def _duration(value: object) -> timedelta:
    duration = parse_duration(cast("DurationLike", value))
    if duration > MAX_DURATION:
        raise ValueError(f"{format_duration(duration)} is too long: at most {format_duration(MAX_DURATION)}")
    return duration


def _flag(value: object) -> bool:
    if not isinstance(value, bool):
        raise ValueError(f"{short_repr(value)} is neither True nor False")  # noqa: TRY004 - see above
    return value


def _flag_text(text: str) -> bool:
    if text.lower() not in _FLAGS:
        raise ValueError(f"{short_repr(text)} is neither yes nor no: one of {', '.join(_FLAGS)}")
    return _FLAGS[text.lower()]


def _word(value: object) -> str:
    if not isinstance(value, str):
        raise ValueError(f"{short_repr(value)} is not text")  # noqa: TRY004 - see above
    return value


def _address(value: object) -> str:
    text = _word(value)
    if text != OFF:
        try:
            host_and_port(text)
        except ValueError as error:
            raise ValueError(f"{error}; 'off' means none") from None
    return text


def host_and_port(text: str) -> tuple[str, int]:
    """Return host and port of an address such as ``127.0.0.1:8090`` or ``[::1]:8090``.

    Raises:
        ValueError: *text* is not such an address.
    """
    match = _ADDRESS.fullmatch(text)
    if match is None or not (_is_ipv6(match["six"]) if match["six"] else _HOST.fullmatch(match["host"])):
        raise ValueError(f"{short_repr(text)} is not host:port: write '127.0.0.1:8090' or '[::1]:8090'")
    port = int(match["port"])
    if port > 65_535:  # noqa: PLR2004 - TCP's own figure
        raise ValueError(f"{short_repr(text)} has the port {port}: at most 65535, and 0 means any free one")
    return match["six"] or match["host"], port


def _is_ipv6(text: str) -> bool:
    try:
        ipaddress.IPv6Address(text)
    except ValueError:
        return False
    return True


def is_loopback(host: str) -> bool:
    """Return whether *host* is ``localhost`` or a loopback address. Other names are not looked up, and are not."""
    if host.lower() == "localhost":
        return True
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return False
    return (getattr(address, "ipv4_mapped", None) or address).is_loopback


def _token(value: object) -> str | None:
    if not isinstance(value, str):
        raise ValueError(f"the token is not text but {type(value).__name__} (it is not shown)")  # noqa: TRY004 - see above
    if len(value) > MAX_TOKEN:
        raise ValueError(f"the token is longer than {MAX_TOKEN} characters (it is not shown)")
    if not value.isprintable() or value != value.strip():  # an HTTP header couldn't carry it
        raise ValueError(
            "the token has a line break, white space at an end, or something else unprintable (it is not shown)"
        )
    return value or None  # an empty token must never open anything


class Kind(NamedTuple):
    """A type of settings."""

    name: str
    check: Callable[[object], object]
    """Validates a value that was given in code, and returns it as it is stored."""
    parse: Callable[[str], object]
    """Converts the text of an environment variable to a value for `check`."""
    plain: Callable[[Any], object]
    """Converts a stored value to an int, a bool or text, for printing."""


INTEGER: Final = Kind("whole number", _integer, _integer_text, int)
DURATION: Final = Kind("duration", _duration, str, format_duration)
FLAG: Final = Kind("yes or no", _flag, _flag_text, bool)
WORD: Final = Kind("word", _word, str, str)
ADDRESS: Final = Kind("address", _address, str, str)
SECRET: Final = Kind("secret", _token, str, lambda _: "***")


class Rule(NamedTuple):
    """A further condition on a value."""

    text: str
    """Completes the message "it must be ..."."""
    holds: Callable[[Any], bool]


def at_least(least: int) -> Rule:
    """Return the rule that a number is *least* or more."""
    return Rule(f"{least} or more", lambda value: value >= least)


def one_of(*words: str) -> Rule:
    """Return the rule that a value is one of *words*."""
    return Rule(" or ".join(map(repr, words)), lambda value: value in words)


ANY: Final = Rule("", lambda _: True)
POSITIVE: Final = Rule("longer than 0", lambda value: value > timedelta(0))
NOT_NEGATIVE: Final = Rule("0 or longer", lambda value: value >= timedelta(0))


# The table of all settings: their names, types, rules, defaults and help texts.
#
# `Config`, the environment and the help texts use this table. The few settings that are also options of the command
# line
# are listed in `cli.run`.


PREFIX: Final = "QUEUE_"
"""The beginning of the name of each environment variable."""


class Derived(NamedTuple):
    """A default that is computed from other settings."""

    text: str
    of: Callable[[Mapping[str, Any]], timedelta]


class Unparsed(NamedTuple):
    """The text of an environment variable, which still has to be parsed."""

    text: str


@dataclass(frozen=True, slots=True)
class Setting:
    """A row of the table of settings."""

    name: str
    kind: Kind
    rule: Rule = ANY
    default: object = None
    """The default, as a user would write it. If there is a `derived` default, the value that stands for it."""
    help: str = field(kw_only=True)
    """A help text of one line."""
    derived: Derived | None = field(default=None, kw_only=True)
    optional: bool = field(default=False, kw_only=True)
    """Whether ``None`` is allowed; in a variable it is written ``none``."""

    @property
    def variable(self) -> str:
        """The name of the environment variable."""
        return PREFIX + self.name.upper()

    @property
    def default_text(self) -> str:
        """The default as the documentation shows it."""
        text = "none" if self.default is None else str(self.default)
        if self.derived is None:
            return text
        return self.derived.text if self.default is None else f"{text} = {self.derived.text}"

    def accept(self, value: object) -> object:
        """Return *value* as it is stored.

        Raises:
            ValueError: It is not valid. The message begins with the value.
        """
        if isinstance(value, Unparsed):
            value = self._parsed(value.text)
        if value is None and self.optional:
            return None
        accepted = self.kind.check(value)
        if not self.rule.holds(accepted):
            raise ValueError(f"{short_repr(self.plain(accepted))} is refused: it must be {self.rule.text}")
        return accepted

    def plain(self, value: object) -> object:
        """Return a stored *value* for printing: durations as text, secrets masked."""
        return None if value is None else self.kind.plain(value)

    def _parsed(self, text: str) -> object:
        if self.kind is SECRET:
            return text
        stripped = text.strip()
        return None if self.optional and stripped.lower() == "none" else self.kind.parse(stripped)


def _retention_period(values: Mapping[str, Any]) -> timedelta:
    """Return the default for ``retention_period``, which depends on the shortest time that jobs are kept."""
    ttls = [ttl for state in ("done", "dead", "canceled") if (ttl := values[f"retention_ttl_{state}"])]
    return min(max(min(ttls, default=timedelta(0)) / 100, timedelta(minutes=1)), timedelta(hours=1))


def _ttl_of(state: str) -> Setting:
    derived = Derived("retention_ttl", lambda values: values["retention_ttl"])
    name = f"retention_ttl_{state}"
    return Setting(
        name, DURATION, NOT_NEGATIVE, derived=derived, optional=True, help=f"How long {state} jobs are kept."
    )


def _table(*rows: Setting) -> Mapping[str, Setting]:
    return MappingProxyType({row.name: row for row in rows})


#: Every setting, in the order of the docs; a derived one stands after those that it derives from.
SETTINGS: Final = _table(
    Setting("workers", INTEGER, at_least(1), 2, help="How many handlers run at the same time in this process."),
    Setting(
        "prefetch",
        INTEGER,
        at_least(0),
        0,
        help="How many jobs this process claims in advance, before a slot is free.",
    ),
    Setting(
        "poll_interval",
        DURATION,
        POSITIVE,
        "1s",
        help="How often an idle worker looks for ready jobs; a random part of up to half is added.",
    ),
    Setting(
        "wakeup",
        WORD,
        one_of("listen", "poll"),
        "listen",
        help="With listen, PostgreSQL notifies workers of new jobs; with poll, they only look at intervals.",
    ),
    Setting("lease", DURATION, POSITIVE, "2m", help="How long a worker holds a job without renewing the lease."),
    Setting("attempt_timeout", DURATION, POSITIVE, "1m", help="How long a handler may run before it is interrupted."),
    Setting(
        "max_execution_timeout",
        DURATION,
        POSITIVE,
        "5m",
        help="How long an attempt may take before it has failed, even if the handler still runs.",
    ),
    Setting(
        "backoff_base",
        DURATION,
        POSITIVE,
        "1s",
        help="The pause after the first failure; it doubles with each further failure.",
    ),
    Setting("backoff_max", DURATION, POSITIVE, "1m", help="The longest pause between attempts, also for RetryLater."),
    Setting(
        "max_attempts",
        INTEGER,
        at_least(1),
        5,
        help="How many attempts a job has; if the last one fails, the job is dead.",
    ),
    Setting(
        "max_requeues",
        INTEGER,
        at_least(1),
        optional=True,
        help="How many leases of a job may expire; after one more, the job is dead. None: no limit.",
    ),
    Setting(
        "reaper_period",
        DURATION,
        POSITIVE,
        derived=Derived("max(5s, lease/4)", lambda values: max(timedelta(seconds=5), values["lease"] / 4)),
        optional=True,
        help="How often a worker looks for expired leases.",
    ),
    Setting(
        "watchdog_grace",
        DURATION,
        POSITIVE,
        derived=Derived("lease", lambda values: values["lease"]),
        optional=True,
        help="How long a handler may run after its interruption before it counts as hung.",
    ),
    Setting(
        "shutdown_grace",
        DURATION,
        NOT_NEGATIVE,
        "30s",
        help="How long a stopping worker waits for running handlers before it interrupts them.",
    ),
    Setting(
        "retention_ttl", DURATION, NOT_NEGATIVE, "30d", help="How long finished jobs are kept; 0 keeps them for ever."
    ),
    _ttl_of("done"),
    _ttl_of("dead"),
    _ttl_of("canceled"),
    Setting("retention_batch", INTEGER, at_least(1), 1000, help="How many rows retention deletes in one transaction."),
    Setting(
        "retention_period",
        DURATION,
        NOT_NEGATIVE,
        "0",
        derived=Derived("min(max(ttl/100, 1m), 1h)", _retention_period),
        help="How often retention runs; 0 derives it from the shortest retention_ttl.",
    ),
    Setting(
        "listen_address",
        ADDRESS,
        default="127.0.0.1:8090",
        help="The address of /healthz and /metrics; port 0 takes any free port, off disables them.",
    ),
    Setting(
        "allow_public",
        FLAG,
        default=False,
        help="Whether other hosts may reach the address that the process listens on.",
    ),
    Setting("api_token", SECRET, optional=True, help="The token for the dashboard and the HTTP API."),
)

SHARED: Final = (
    "max_attempts",
    "attempt_timeout",
    "max_execution_timeout",
    "backoff_base",
    "backoff_max",
    "max_requeues",
)
#: What a handler may set for itself; of the settings among them, ``None`` means the queue's.
OPTIONS: Final = _table(
    *(replace(SETTINGS[name], default=None, optional=True) for name in SHARED),
    Setting(
        "keep_result",
        FLAG,
        default=False,
        help="Whether the return value of the handler is stored in the row of the job.",
    ),
    Setting(
        "interrupt",
        WORD,
        one_of("cooperative", "raise"),
        "cooperative",
        help="How a plain handler learns of an interruption: by asking its claim, or by an exception in its thread.",
    ),
    Setting(
        "on_invalid",
        WORD,
        one_of("retry", "dead"),
        "retry",
        help="What follows if the payload does not fit the handler's annotation: a retry, or the job is dead.",
    ),
    Setting(
        "transactional",
        FLAG,
        default=False,
        help="Whether the outcome commits together with the handler's own changes.",
    ),
)


# Validates a set of settings, and finds all problems at once, including contradictions between two settings.


#: (the one that must not be longer, the one that it must not exceed)
_ORDERED: Final = (("attempt_timeout", "max_execution_timeout"), ("backoff_base", "backoff_max"))


def examine(
    table: Mapping[str, Setting],
    given: Mapping[str, object],
    label: Callable[[str], str] = str,
    noun: str = "setting",
) -> tuple[dict[str, Any], list[str]]:
    """Return the valid values of all rows of *table*, and a list of all problems with the values in *given*.

    Args:
        table: The settings or options.
        given: The values by name. Others have their defaults.
        label: Returns the name of a setting for messages.
        noun: What a row of the table is called in messages.
    """
    values: dict[str, Any] = {}
    problems = [f"{name}: unknown {noun}{suggestion(name, table)}" for name in given if name not in table]
    for name, row in table.items():
        try:
            values[name] = row.accept(given.get(name, row.default))
        except ValueError as error:
            problems.append(f"{label(name)}: {error}")
    problems += contradictions(values, label, lambda name: "" if name in given else " (the default)")
    problems += _exposed(values, label)
    return values, problems


def contradictions(
    values: Mapping[str, Any], label: Callable[[str], str], origin: Callable[[str], str]
) -> Iterator[str]:
    """Yield a message for each pair of *values* that contradict each other.

    Args:
        values: The valid values. Settings that were refused are missing.
        label: Returns the name of a setting for messages.
        origin: Returns a text for messages that says where the value of a setting comes from; may be empty.
    """
    for low, high in _ORDERED:
        short, long = values.get(low), values.get(high)
        if short is not None and long is not None and short > long:
            yield (
                f"{label(low)}: {format_duration(short)}{origin(low)} is longer than"
                f" {label(high)}, {format_duration(long)}{origin(high)}: lower the one or raise the other"
            )


def _exposed(values: Mapping[str, Any], label: Callable[[str], str]) -> Iterator[str]:
    address = values.get("listen_address", OFF)
    if address == OFF or values.get("allow_public") or is_loopback(host_and_port(address)[0]):
        return
    yield (
        f"{label('listen_address')}: {short_repr(address)} is not a loopback address, so other hosts could reach it:"
        f" use 127.0.0.1, or allow it with {label('allow_public')}"
    )


def suggestion(name: str, known: Iterable[str], prefix: str = "") -> str:
    """Return ", did you mean …?" for an unknown *name* that is similar to one of the *known* names; else an empty
    text.
    """
    close = difflib.get_close_matches(name, known, n=1)
    return f", did you mean {prefix}{close[0]}?" if close else ""


def derive(values: dict[str, Any]) -> frozenset[str]:
    """Add the defaults that derive from other settings to *values*, and return their names."""
    derived = {
        name: row.derived for name, row in SETTINGS.items() if row.derived and values[name] == row.accept(row.default)
    }
    for name, default in derived.items():
        values[name] = default.of(values)
    return frozenset(derived)


# Reads settings from ``QUEUE_*`` environment variables, and the token from a file.
#
# All functions take the variables as an argument. `Setting.accept` parses and validates the values.


TOKEN: Final = "QUEUE_API_TOKEN"  # noqa: S105 - a variable's name
_TOKEN_FILE: Final = "QUEUE_API_TOKEN_FILE"  # noqa: S105 - the same
CREDENTIALS: Final = "CREDENTIALS_DIRECTORY"
"""The variable with the folder in which systemd puts the credentials of a service, each in a file."""

_logger = logging.getLogger(__name__)
_warned: set[str] = set()


class Origin(NamedTuple):
    """The place where a setting was found."""

    kind: str
    """``environment``, ``file`` or ``credential``."""
    name: str
    """The name of the variable, or the path of the file."""


def origins(environ: Mapping[str, str]) -> dict[str, Origin]:
    """Return the place of each setting that *environ* has."""
    found = {
        name: Origin("environment", row.variable)
        for name, row in SETTINGS.items()
        if environ.get(row.variable, "").strip()
    }
    file = secret_file(environ, TOKEN)
    if file is not None:
        found.setdefault("api_token", file)
    return found


def secret_file(environ: Mapping[str, str], variable: str) -> Origin | None:
    """Return the file with the value of a secret *variable*: the path in ``<variable>_FILE``, or a credential of
    systemd.
    """
    path = environ.get(f"{variable}_FILE", "").strip()
    if path:
        return Origin("file", path)
    folder = environ.get(CREDENTIALS, "").strip()
    credential = Path(folder, variable)
    return Origin("credential", str(credential)) if folder and credential.is_file() else None


def read(environ: Mapping[str, str], overridden: Container[str]) -> tuple[dict[str, object], list[str]]:
    """Return the settings that *environ* has, but for the *overridden* ones, and problems such as a file that can't
    be read.

    The values are not validated yet. A warning is logged for each unknown variable, once in a process.
    """
    _warn_of_strangers(environ)
    given: dict[str, object] = {}
    for name, row in SETTINGS.items():
        text = environ.get(row.variable, "")
        if text.strip() and name not in overridden:
            given[name] = Unparsed(text)
    file = secret_file(environ, TOKEN)
    if file is None or "api_token" in overridden:
        return given, []
    if "api_token" in given:
        # A credential applies to the whole service, so a variable overrides it.
        both = f"{_TOKEN_FILE}: {TOKEN} is set as well: keep one of the two"
        return given, [both] if file.kind == "file" else []
    try:
        given["api_token"] = _token_in(Path(file.name))
    except ValueError as error:
        return given, [f"{_TOKEN_FILE if file.kind == 'file' else TOKEN}: {error}"]
    return given, []


def _token_in(path: Path) -> object:
    try:
        with path.open("rb") as file:
            content = file.read(4 * MAX_TOKEN)  # and no more: the path may be a device's
    except (OSError, ValueError) as error:  # ValueError: a NUL in the path
        reason = error.strerror if isinstance(error, OSError) else error
        raise ValueError(f"{short_repr(str(path))} can't be read: {reason}") from None
    text = content.decode(errors="surrogateescape").removesuffix("\n").removesuffix("\r")
    token = SECRET.check(text)
    if token is None:
        raise ValueError(f"{short_repr(str(path))} is empty: put the token into it, or unset the variable")
    return token


def _warn_of_strangers(environ: Mapping[str, str]) -> None:
    known = [_TOKEN_FILE.removeprefix(PREFIX), *(name.upper() for name in SETTINGS)]
    for variable in sorted(environ):
        name = variable.removeprefix(PREFIX)
        if name != variable and name not in known and environ[variable] and variable not in _warned:
            _warned.add(variable)
            hint = suggestion(name, known, PREFIX)
            _logger.warning("%s: unknown setting, it has no effect%s", variable, hint)


class ConfigKeywords(TypedDict, total=False):
    """The keyword arguments of `Config`, for type checkers. ``None`` means the default that derives from other
    settings.
    """

    workers: int
    prefetch: int
    poll_interval: DurationLike
    wakeup: str
    lease: DurationLike
    attempt_timeout: DurationLike
    max_execution_timeout: DurationLike
    backoff_base: DurationLike
    backoff_max: DurationLike
    max_attempts: int
    max_requeues: int | None
    reaper_period: DurationLike | None
    watchdog_grace: DurationLike | None
    shutdown_grace: DurationLike
    retention_ttl: DurationLike
    retention_ttl_done: DurationLike | None
    retention_ttl_dead: DurationLike | None
    retention_ttl_canceled: DurationLike | None
    retention_batch: int
    retention_period: DurationLike
    listen_address: str
    allow_public: bool
    api_token: str | None


# A dataclass for equality, hashing, freezing and `dataclasses.replace`, with a constructor of our own: a generated one
# would type what it takes as what it stores, and would end at an unknown keyword with a TypeError that hides the other
# problems. `Unpack` gives type checkers and editors the real keywords.
@dataclass(frozen=True, slots=True, kw_only=True, init=False, repr=False)
class Config:
    """The settings of a queue.

    Durations are given as a ``timedelta`` or as text with a unit, such as ``"30s"`` or ``"1h30m"``; the attributes are
    always ``timedelta`` objects. Some defaults derive from other settings, and follow them, also with
    ``dataclasses.replace``.

    Args:
        settings: The settings as keywords. Those that are not given have their defaults. The reference of the settings,
            and ``brooq-worker config``, explain each one.

    Raises:
        ConfigError: Settings are not valid. All problems are listed.
    """

    _derived: frozenset[str] = field(compare=False)  # the first field: see _given
    workers: int
    prefetch: int
    poll_interval: timedelta
    wakeup: str
    lease: timedelta
    attempt_timeout: timedelta
    max_execution_timeout: timedelta
    backoff_base: timedelta
    backoff_max: timedelta
    max_attempts: int
    max_requeues: int | None
    reaper_period: timedelta
    watchdog_grace: timedelta
    shutdown_grace: timedelta
    retention_ttl: timedelta
    retention_ttl_done: timedelta
    retention_ttl_dead: timedelta
    retention_ttl_canceled: timedelta
    retention_batch: int
    retention_period: timedelta
    listen_address: str
    allow_public: bool
    api_token: str | None

    def __init__(self, **settings: Unpack[ConfigKeywords]) -> None:
        values, problems = examine(SETTINGS, _given(dict(settings)))
        if problems:
            raise ConfigError(problems)
        derived = derive(values)  # fills them in
        _fill(self, values | {"_derived": derived})

    @classmethod
    def from_env(cls, environ: Mapping[str, str] | None = None, **overrides: Unpack[ConfigKeywords]) -> Self:
        """Return the settings from the ``QUEUE_*`` environment variables.

        An empty variable counts as not set. For an unknown variable a warning is logged once.

        Args:
            environ: The variables; by default those of the process.
            overrides: Settings that take precedence over their variables.

        Raises:
            ConfigError: Settings are not valid. All problems are listed, with the names of the variables.
        """
        given, problems = read(os.environ if environ is None else environ, overrides)
        values, more = examine(
            SETTINGS, given | dict(overrides), lambda name: name if name in overrides else SETTINGS[name].variable
        )
        if problems or more:
            raise ConfigError(problems + more)
        return cls(**cast("ConfigKeywords", values))

    @property
    def listen(self) -> tuple[str, int] | None:
        """Host and port of ``listen_address``; ``None`` if it is "off"."""
        return None if self.listen_address == OFF else host_and_port(self.listen_address)

    def __repr__(self) -> str:
        values = (f"{row.name}={row.plain(getattr(self, row.name))!r}" for row in SETTINGS.values())
        return f"{type(self).__name__}({', '.join(values)})"


class CallKeywords(TypedDict, total=False):
    """The options that don't change the arguments of a handler, for type checkers. ``None`` means the queue's
    setting.
    """

    max_attempts: int | None
    attempt_timeout: DurationLike | None
    max_execution_timeout: DurationLike | None
    backoff_base: DurationLike | None
    backoff_max: DurationLike | None
    max_requeues: int | None
    keep_result: bool
    interrupt: str
    on_invalid: str


class HandlerKeywords(CallKeywords, total=False):
    """The keyword arguments of `HandlerOptions`."""

    transactional: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class ResolvedOptions:
    """The options of a handler, completed with the queue's settings."""

    max_attempts: int
    attempt_timeout: timedelta
    max_execution_timeout: timedelta
    backoff_base: timedelta
    backoff_max: timedelta
    max_requeues: int | None
    keep_result: bool
    interrupt: str
    on_invalid: str = "retry"
    transactional: bool


@dataclass(frozen=True, slots=True, kw_only=True, init=False)
class HandlerOptions:
    """The options of a handler. ``None`` means the queue's setting.

    Args:
        options: The options as keywords, as for `Queue.handler`. The reference of the settings explains each one.
            Durations are given as for `Config`.

    Raises:
        ConfigError: Options are not valid. All problems are listed.
    """

    max_attempts: int | None
    attempt_timeout: timedelta | None
    max_execution_timeout: timedelta | None
    backoff_base: timedelta | None
    backoff_max: timedelta | None
    max_requeues: int | None
    keep_result: bool
    interrupt: str
    on_invalid: str
    transactional: bool

    def __init__(self, **options: Unpack[HandlerKeywords]) -> None:
        values, problems = examine(OPTIONS, dict(options), noun="option")
        if problems:
            raise ConfigError(problems)
        _fill(self, values)

    def resolve(self, config: Config) -> ResolvedOptions:
        """Return the options, with the settings of *config* for those that are ``None``.

        Raises:
            ConfigError: An option contradicts a setting.
        """
        own: dict[str, Any] = {name: value for name in OPTIONS if (value := getattr(self, name)) is not None}
        values = {name: getattr(config, name) for name in SHARED} | own
        problems = [*contradictions(values, str, lambda name: "" if name in own else " (the queue's)")]
        if problems:
            raise ConfigError(problems)
        return ResolvedOptions(**values)


def _given(settings: dict[str, object]) -> dict[str, object]:
    """Remove derived values that ``dataclasses.replace`` has copied from another object, so that they are computed
    again.

    ``replace`` passes first the values that its caller changes, and then all other fields in their order.
    `Config._derived` is the first field, so the values after it were copied. (The values themselves don't tell: a
    caller may have given one that equals the derived one.)
    """
    derived = settings.get("_derived")
    if not isinstance(derived, frozenset):
        return settings
    names = list(settings)
    dropped = derived.intersection(names[names.index("_derived") :]) | {"_derived"}
    return {name: value for name, value in settings.items() if name not in dropped}


def _fill(target: object, values: Mapping[str, object]) -> None:
    for name, value in values.items():
        object.__setattr__(target, name, value)  # as a generated constructor of a frozen dataclass does
