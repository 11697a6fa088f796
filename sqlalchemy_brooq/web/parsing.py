"""Parses the parameters and JSON bodies of requests."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final, TypeAlias, TypeVar, cast
from urllib.parse import parse_qsl
from uuid import UUID

from sqlalchemy_brooq.admin.jobs import InvalidQuery, JobQuery
from sqlalchemy_brooq.config import DURATION, MAX_INTEGER
from sqlalchemy_brooq.db.sql.jobs import PRIVATE_FIELDS, TimeBound
from sqlalchemy_brooq.states import JobState
from sqlalchemy_brooq.util import short_repr

T = TypeVar("T")

Arguments: TypeAlias = Mapping[str, list[str]]
"""Name of a parameter -> all its values."""

FIELDS: Final = 200
"""The maximum number of parameters in a query string."""
PAGE: Final = 50
LONGEST_PAGE: Final = 500
"""The default and the maximum number of jobs on a page."""
BUCKETS: Final = 60
MOST_BUCKETS: Final = 500
"""The default and the maximum number of buckets in a chart."""
PAYLOAD: Final = "payload."
"""The prefix of parameters that search in payloads."""
MOMENTS: Final = ("created_since", "created_until", "ended_since", "ended_until")
SEVERAL: Final = frozenset({"topic", "state", "include"})
"""Parameters that may be repeated."""
FILTER: Final = ("topic", "state", "key", *MOMENTS)
#: parameter -> the field of a body that says the same
PLURALS: Final = {"topic": "topics", "state": "states"}


def arguments(query_string: bytes, names: Iterable[str], *, from_form: bool = False) -> dict[str, list[str]]:
    """Return the parameters of a query string.

    Args:
        query_string: The query string as it was sent.
        names: The allowed names. `PAYLOAD` allows all names that start with it.
        from_form: Whether to ignore empty parameters, because a form sends all of its fields.

    Raises:
        InvalidQuery: The query string is malformed, or a parameter is unknown, empty or repeated.
    """
    allowed = frozenset(names)
    found: dict[str, list[str]] = {}
    for name, value in _pairs(query_string):
        is_payload = name.startswith(PAYLOAD) and PAYLOAD in allowed
        if name not in allowed and not is_payload:
            raise InvalidQuery(f"there is no parameter {short_repr(name)} here: {_listed(allowed)}")
        if value or is_payload:
            found.setdefault(name, []).append(value)
        elif not from_form:
            raise InvalidQuery(f"{name}: it is empty: give it a value, or leave it out")
    for name, values in found.items():
        if len(values) > 1 and name not in SEVERAL:
            raise InvalidQuery(f"{short_repr(name)} is given {len(values)} times: once is enough")
    return found


def query_of(given: Arguments) -> JobQuery:
    """Return the query for the given parameters.

    Raises:
        InvalidQuery: A value is invalid.
    """
    return JobQuery(
        topics=tuple(given.get("topic", ())),
        states=frozenset(map(state, given.get("state", ()))),
        key=single(given, "key", str),
        **{name: single(given, name, since) for name in MOMENTS},
        payload=tuple(
            (name.removeprefix(PAYLOAD), value)
            for name, values in given.items()
            for value in values
            if name.startswith(PAYLOAD)
        ),
    )


def single(given: Arguments, name: str, read: Callable[[str], T]) -> T | None:
    """Return the value of a parameter, converted by *read*; ``None`` if it isn't given.

    Raises:
        InvalidQuery: *read* has raised a ``ValueError``.
    """
    values = given.get(name)
    if not values:
        return None
    try:
        return read(values[0])
    except ValueError as error:
        raise InvalidQuery(f"{name}: {error}") from None


def state(text: str) -> JobState:
    """Return the state with the name *text*."""
    try:
        return JobState(text)
    except ValueError:
        raise InvalidQuery(f"state: {short_repr(text)} is not a state: {_listed(JobState)}") from None


def since(text: str) -> TimeBound:
    """Return the time that *text* represents, or how long ago it was."""
    if re.match("[0-9]{4}-", text) is None:
        return duration(text)
    try:
        moment = datetime.fromisoformat(text)
        if moment.tzinfo is not None:
            return moment.astimezone(UTC)
    except (ValueError, OverflowError):
        pass
    raise ValueError(
        f"{short_repr(text)} is not a time: write it like 2026-12-01T08:30:00Z, with its time zone "
        "(and a + in an address as"
        " %2B), or how long ago that was, like 1h30m"
    )


def duration(text: str) -> timedelta:
    """Return the duration that *text* represents."""
    return cast(timedelta, DURATION.check(text))


def number(least: int, most: int) -> Callable[[str], int]:
    """Return a function that converts a string to an integer from *least* to *most*."""

    def read(text: str) -> int:
        if re.fullmatch("[0-9]{1,9}", text) and least <= int(text) <= most:
            return int(text)
        raise ValueError(f"{short_repr(text)} is not a whole number from {least} to {most}")

    return read


def included(given: Arguments) -> frozenset[str]:
    """Return the names of what is requested of each job in addition to its state and times."""
    names = frozenset(given.get("include", ()))
    for name in names - PRIVATE_FIELDS.keys():
        raise InvalidQuery(f"include: {short_repr(name)} is unknown: {_listed(PRIVATE_FIELDS)}")
    return names


@dataclass(frozen=True, slots=True)
class Order:
    """The jobs that a request wants to change."""

    which: JobQuery | list[UUID]
    expected: int | None
    """The number of matching jobs that the user has confirmed; ``None`` to count them now."""


def order_of(body: object) -> Order:
    """Return the jobs that the JSON value *body* selects: by ``ids``, or by ``filter`` with ``dry_run`` or
    ``expected``.

    Raises:
        InvalidQuery: The body is invalid.
    """
    given = _object("the body", body, {"ids", "filter", "dry_run", "expected"})
    if ("ids" in given) == ("filter" in given):
        raise InvalidQuery("select the jobs by ids or by a filter, but not by both")
    if "ids" in given:
        if len(given) > 1:
            raise InvalidQuery("dry_run and expected are for a filter only: leave them out with ids")
        return Order([_id(one) for one in _texts("ids", given["ids"])], None)
    dry_run, expected = given.get("dry_run", False), None
    if not isinstance(dry_run, bool):
        raise InvalidQuery(f"dry_run: {short_repr(dry_run)} is neither true nor false")
    if "expected" in given:
        expected = _count("expected", given["expected"])
    if dry_run == (expected is not None):
        raise InvalidQuery("first count the jobs with dry_run true, then send the number as expected, without dry_run")
    return Order(_query_of_object(given["filter"]), expected)


def decoded(data: bytes) -> object:
    """Return *data* decoded from JSON.

    Raises:
        ValueError: It is not valid JSON.
    """
    try:
        return json.loads(data, parse_constant=_no_constant)
    except RecursionError:
        raise ValueError("it is nested too deep") from None


def _query_of_object(value: object) -> JobQuery:
    names = {PLURALS.get(name, name) for name in FILTER}
    given = _object("filter", value, {*names, "payload"})
    fields: dict[str, list[str]] = {}
    for name in FILTER:
        field = PLURALS.get(name, name)
        if field in given:
            fields[name] = _texts(field, given[field]) if name in PLURALS else [_text(field, given[field])]
            if "" in fields[name]:
                raise InvalidQuery(f"{field}: it is empty: give it a value, or leave it out")
    for path, wanted in _object("payload", given.get("payload", {}), None).items():
        fields[PAYLOAD + path] = [_text(f"payload {short_repr(path)}", wanted)]
    return query_of(fields)


def _object(what: str, value: object, names: Iterable[str] | None) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise InvalidQuery(f"{what} must be a JSON object")
    for name in () if names is None else value.keys() - set(names):
        raise InvalidQuery(f"{what} has nothing called {short_repr(name)}: {_listed(names or ())}")
    return value


def _texts(what: str, value: object) -> list[str]:
    if not isinstance(value, list):
        raise InvalidQuery(f"{what} must be a JSON array")
    return [_text(what, one) for one in value]


def _count(what: str, value: object) -> int:
    """Return *value* as a number of jobs. 2.0 is accepted, because JSON doesn't distinguish it from 2."""
    whole = int(value) if isinstance(value, float) and value.is_integer() else value
    if isinstance(whole, int) and not isinstance(whole, bool) and 0 <= whole <= MAX_INTEGER:
        return whole
    raise InvalidQuery(f"{what}: {short_repr(value)} is not a number of jobs")


def _text(what: str, value: object) -> str:
    if not isinstance(value, str):
        raise InvalidQuery(f"{what}: {short_repr(value)} is not a string")
    return value


def _id(text: str) -> UUID:
    try:
        return UUID(text)
    except ValueError:
        raise InvalidQuery(f"ids: {short_repr(text)} is not the ID of a job, which is a UUID") from None


def _pairs(query_string: bytes) -> list[tuple[str, str]]:
    try:
        text = query_string.decode("ascii")
        return parse_qsl(text, keep_blank_values=True, errors="strict", max_num_fields=FIELDS)
    except UnicodeDecodeError:
        raise InvalidQuery("the query string is not UTF-8 text, with %XX for what isn't ASCII") from None
    except ValueError:
        raise InvalidQuery(f"the query string has more than {FIELDS} parameters") from None


def _no_constant(name: str) -> None:
    raise ValueError(f"{name} is not valid JSON")


def _listed(names: Iterable[str]) -> str:
    *most, last = sorted(name + "…" if name == PAYLOAD else str(name) for name in names) or ["none"]
    return f"it takes {', '.join(most)} or {last}" if most else f"it takes {last}"
