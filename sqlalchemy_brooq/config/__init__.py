"""The settings of a queue (`Config`), and how they are read from the ``QUEUE_*`` environment variables.

`fields` declares and validates single settings, and `options` has the options of a handler.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Mapping
from dataclasses import field
from datetime import timedelta
from itertools import takewhile
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, Self, TypeAlias

from sqlalchemy_brooq.config.fields import (
    ADDRESS,
    BOOLEAN,
    DURATION,
    ENV_PREFIX,
    INTEGER,
    INTEGER_OR_AUTO,
    MAX_INTEGER,
    MAX_TOKEN_LENGTH,
    NEVER,
    POSITIVE,
    SECRET,
    STRING,
    TIMEOUT,
    Bool,
    Derived,
    Duration,
    Int,
    OptionalInt,
    OptionalStr,
    Rule,
    Setting,
    Settings,
    Str,
    at_least,
    check_token,
    declared_settings,
    host_and_port,
    one_of,
    settings_class,
    suggest_name,
    validate_settings,
)
from sqlalchemy_brooq.errors import ConfigError
from sqlalchemy_brooq.util import short_repr
from sqlalchemy_brooq.util.durations import DurationLike
from sqlalchemy_brooq.util.log import late_logger

TOKEN_VARIABLE: Final = "QUEUE_API_TOKEN"  # noqa: S105 - the name of a variable
MIN_TOKEN_LENGTH: Final = 16
"""The minimum length of an access token, unless the dashboard can only be reached from its own host."""

_SERVER_SETTINGS: Final = ("listen_address", "allow_public", "api_token")
"""The settings of the HTTP servers, which a worker inside the application does not start."""

WakeupMode: TypeAlias = Literal["listen", "poll"]

_Prefetch = Setting[int | Literal["auto"], int | Literal["auto"]]
_DerivedDuration = Setting[timedelta, DurationLike | None]

_logger = logging.getLogger(__name__)
_warned_variables: set[str] = set()


def _same_as(name: str) -> Derived:
    return Derived(name, lambda values: values[name])


def _default_retention_period(values: Mapping[str, Any]) -> timedelta:
    ttls = [ttl for state in ("done", "dead", "canceled") if (ttl := values[f"retention_ttl_{state}"])]
    return min(max(min(ttls, default=timedelta(0)) / 100, timedelta(minutes=1)), timedelta(hours=1))


@settings_class
class Config(Settings):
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

    workers: Int = Setting(INTEGER, 2, at_least(1), help="How many handlers run at the same time in this process.")
    prefetch: _Prefetch = Setting(
        INTEGER_OR_AUTO,
        "auto",
        Rule("at least 0, or 'auto'", lambda value: value == "auto" or value >= 0),
        help="How many jobs this process claims before a slot is free; with auto, only as many as it can start soon.",
    )
    poll_interval: Duration = Setting(
        DURATION, "1s", POSITIVE, help="How often an idle worker polls for jobs, plus a random jitter of up to half."
    )
    wakeup: Setting[WakeupMode, WakeupMode] = Setting(
        STRING,
        "listen",
        one_of(WakeupMode),
        help="With listen, PostgreSQL notifies workers of new jobs; with poll, they only poll.",
    )
    lease: Duration = Setting(
        DURATION, "2m", POSITIVE, help="How long a worker holds a job without renewing the lease."
    )
    attempt_timeout: Duration = Setting(
        TIMEOUT,
        "1m",
        POSITIVE,
        help="How long a handler may run before it is interrupted; never turns both limits off.",
    )
    max_execution_timeout: Duration = Setting(
        TIMEOUT, "5m", POSITIVE, help="How long until an attempt fails, even if its handler is still running."
    )
    backoff_base: Duration = Setting(
        DURATION, "1s", POSITIVE, help="The delay after the first failure; it doubles with each further failure."
    )
    backoff_max: Duration = Setting(DURATION, "1m", POSITIVE, help="The maximum retry delay, also for RetryLater.")
    max_attempts: Int = Setting(INTEGER, 5, at_least(1), help="How many failed attempts make a job dead.")
    max_requeues: OptionalInt = Setting(
        INTEGER, None, at_least(1), help="How many expired leases a job survives; unlimited by default."
    )
    reaper_period: _DerivedDuration = Setting(
        DURATION,
        rule=POSITIVE,
        derived=Derived("max(5s, lease/4)", lambda values: max(timedelta(seconds=5), values["lease"] / 4)),
        help="How often a worker checks for expired leases.",
    )
    watchdog_grace: _DerivedDuration = Setting(
        DURATION,
        rule=POSITIVE,
        derived=_same_as("lease"),
        help="How long an interrupted handler may keep running before it counts as hung.",
    )
    shutdown_grace: Duration = Setting(
        DURATION, "30s", help="How long a stopping worker waits for running handlers before it interrupts them."
    )
    retention_ttl: Duration = Setting(DURATION, "30d", help="How long finished jobs are kept; 0 keeps them forever.")
    retention_ttl_done: _DerivedDuration = Setting(
        DURATION, derived=_same_as("retention_ttl"), help="How long done jobs are kept."
    )
    retention_ttl_dead: _DerivedDuration = Setting(
        DURATION, derived=_same_as("retention_ttl"), help="How long dead jobs are kept."
    )
    retention_ttl_canceled: _DerivedDuration = Setting(
        DURATION, derived=_same_as("retention_ttl"), help="How long canceled jobs are kept."
    )
    retention_batch: Int = Setting(INTEGER, 1000, at_least(1), help="How many jobs retention deletes at a time.")
    retention_period: Duration = Setting(
        DURATION,
        "0",
        derived=Derived("min(max(ttl/100, 1m), 1h)", _default_retention_period),
        help="How often retention runs; 0 derives it from the shortest retention_ttl.",
    )
    listen_address: Str = Setting(
        ADDRESS,
        "127.0.0.1:8090",
        help="The address of /healthz and /metrics; port 0 takes any free port, off disables them.",
    )
    allow_public: Bool = Setting(BOOLEAN, False, help="Whether the process may listen on a non-loopback address.")
    api_token: OptionalStr = Setting(SECRET, help="The token for the dashboard and the HTTP API.")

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
            validate_settings(
                SETTINGS, given, label=lambda name: name if name in overrides else SETTINGS[name].variable
            )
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
        values = validate_settings(declared_settings(self), given)
        derived = []
        for name, setting in SETTINGS.items():
            if setting.derived and values[name] == setting.validate(setting.default):
                values[name] = setting.derived.compute(values)
                derived.append(name)
        if "max_execution_timeout" not in given:
            derived.append("max_execution_timeout")
            if values["attempt_timeout"] == NEVER:
                values["max_execution_timeout"] = NEVER
        if "shutdown_grace" not in given:
            derived.append("shutdown_grace")
        return values | {"_derived": frozenset(derived)}


SETTINGS: Final = declared_settings(Config)


def has_default_grace(config: Config) -> bool:
    """Return whether ``shutdown_grace`` was not set, not even to its default value."""
    return "shutdown_grace" in config._derived  # noqa: SLF001


def _drop_copied_defaults(given: dict[str, Any]) -> dict[str, Any]:
    """Return the keywords from ``dataclasses.replace`` without the derived defaults that it copied from the old object.

    Those defaults must be computed again, but a value from the caller must stay, even if it is the same object. Only
    the order tells them apart: ``replace`` passes the caller's keywords first, and then copies the other fields,
    beginning with ``_derived``.
    """
    from_caller = set(takewhile(lambda name: name != "_derived", given))
    copied_defaults = given["_derived"] - from_caller
    return {name: value for name, value in given.items() if name != "_derived" and name not in copied_defaults}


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
            content = file.read(4 * MAX_TOKEN_LENGTH)  # bounded, because the path may be a device
    except OSError as error:
        raise ValueError(f"cannot read {short_repr(path)}: {error.strerror}") from None
    token = check_token(content.decode(errors="surrogateescape").removesuffix("\n").removesuffix("\r"))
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


def server_timeout(duration: timedelta) -> int:
    """Return *duration* in milliseconds for a PostgreSQL timeout, rounded up because 0 disables the timeout."""
    return min(-(-duration // timedelta(milliseconds=1)), MAX_INTEGER)
