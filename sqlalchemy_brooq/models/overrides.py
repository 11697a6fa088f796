"""The values of an override: limits that are stored in the database, and win over those in a topic's code."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from sqlalchemy_brooq.config.options import OPTIONS
from sqlalchemy_brooq.errors import ConfigError

OVERRIDABLE: Final = ("rate_limit", "global_concurrency")
"""The handler options that an override can replace. Each is a column of ``brooq_override``."""


def split_override(values: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Return the valid limits in *values*, and a message for each invalid one. Plain SQL can store anything."""
    valid, problems = {}, []
    for name in OVERRIDABLE:
        if values.get(name) is not None:
            try:
                valid[name] = OPTIONS[name].validate(values[name])
            except ValueError as error:
                problems.append(f"{name}: {error}")
    return valid, problems


def validate_override(values: Mapping[str, Any]) -> None:
    """Raise `ConfigError` if one of the limits in *values* is invalid."""
    _, problems = split_override(values)
    if problems:
        raise ConfigError(problems)


def apply_override(declared: Mapping[str, Any], override: Mapping[str, Any]) -> dict[str, Any]:
    """Return the handler options *declared* in code, with the valid limits of *override* replacing theirs."""
    limits, _ = split_override(override)
    options = {**declared, **limits}
    if "rate_limit" in limits:
        options.pop("rate_burst", None)  # it was chosen for another rate
    return options


def describe_limits(limits: Mapping[str, Any]) -> str:
    """Return *limits* as text, such as ``fifo=True, rate_limit=5/s``."""
    return ", ".join(f"{name}={value}" for name, value in limits.items())
