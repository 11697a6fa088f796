"""Validation of single values, such as a topic or a key, for `Job` and for the functions that accept them too."""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import MAXYEAR, MINYEAR, UTC, datetime, timedelta
from typing import Final
from uuid import UUID

from sqlalchemy_brooq.errors import InvalidJob, mark_misuse
from sqlalchemy_brooq.models.topics import TopicLike, topic_of
from sqlalchemy_brooq.states import MAX_NAME_LENGTH, PRIORITIES, TOPIC_PATTERN, TOPIC_RULE
from sqlalchemy_brooq.util import short_repr
from sqlalchemy_brooq.util.durations import MAX_DURATION, parse_duration

UNSTORABLE_CHARACTER: Final = re.compile(r"[\x00\ud800-\udfff]")
"""Matches NUL and lone surrogates, which PostgreSQL cannot store."""

_MAX_HEADER_CHARS: Final = 8192


def validate_topic(topic: TopicLike) -> str:
    """Return *topic*, or the topic of a task, as a plain ``str``; or raise `InvalidJob`."""
    topic = topic_of(topic)
    if isinstance(topic, str) and TOPIC_PATTERN.fullmatch(topic):
        return str.__str__(topic)  # drivers treat a StrEnum differently
    if callable(topic):
        name = getattr(topic, "__name__", "a function")
        raise InvalidJob(f"topic must be a string or a task, got {name}: decorate it with @queue.task")
    length = f" ({len(topic)} characters)" if isinstance(topic, str) and len(topic) > MAX_NAME_LENGTH else ""
    raise InvalidJob(f"topic must be {TOPIC_RULE}, got {short_repr(topic)}{length}")


def validate_on_failure(hook: TopicLike | None) -> str | None:
    """Return the topic of an ``on_failure`` argument, or raise `InvalidJob`."""
    try:
        return None if hook is None else validate_topic(hook)
    except InvalidJob as error:
        raise InvalidJob(f"invalid on_failure: {error}") from None


def parse_job_id(job_id: UUID | str, name: str = "job id") -> UUID:
    """Return *job_id* as a UUID, or raise `InvalidJob`."""
    try:
        return job_id if isinstance(job_id, UUID) else UUID(job_id)
    except (ValueError, AttributeError, TypeError):
        raise InvalidJob(f"{name} must be a UUID, got {short_repr(job_id)}") from None


def validate_name(name: str, kind: str, error: type[ValueError] = InvalidJob) -> str:
    """Return *name* as a plain ``str``, or raise *error*. *kind*, such as ``"message"``, says what is being named."""
    if not (isinstance(name, str) and 0 < len(name) <= MAX_NAME_LENGTH) or UNSTORABLE_CHARACTER.search(name):
        raise mark_misuse(error(f"a {kind} name must be 1 to {MAX_NAME_LENGTH} characters, got {short_repr(name)}"))
    return str.__str__(name)


def validate_text(text: str | None, name: str, max_length: int = MAX_NAME_LENGTH) -> str | None:
    """Return *text*, such as a key, as a plain ``str``, or ``None`` if it is empty; or raise `InvalidJob`."""
    if text is None or text == "":
        return None
    if not isinstance(text, str):
        raise InvalidJob(f"{name} must be a string or None, got {short_repr(text)}")
    if len(text) > max_length:
        raise InvalidJob(f"{name} must have at most {max_length} characters, got {len(text)}")
    if UNSTORABLE_CHARACTER.search(text):
        raise InvalidJob(f"{name} must not contain NUL or a lone surrogate, got {short_repr(text)}")
    return str.__str__(text)


def validate_headers(headers: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of *headers*, or raise `InvalidJob`. Values may be private, so errors do not quote them."""
    if not isinstance(headers, Mapping):
        raise InvalidJob(f"headers must be a mapping of strings, got {type(headers).__name__}")
    for name, value in headers.items():
        if not isinstance(name, str) or not isinstance(value, str):
            raise InvalidJob(f"headers must map strings to strings, got {short_repr(name)}: {type(value).__name__}")
        if UNSTORABLE_CHARACTER.search(name + value):
            raise InvalidJob(f"header {short_repr(name)} must not contain NUL or a lone surrogate")
    if (size := sum(len(name) + len(value) for name, value in headers.items())) > _MAX_HEADER_CHARS:
        raise InvalidJob(f"headers must have at most {_MAX_HEADER_CHARS} characters, got {size}; use the payload")
    return dict(headers)


def validate_priority(priority: int) -> int:
    """Return *priority* as a plain ``int``, or raise `InvalidJob`."""
    if isinstance(priority, bool) or not isinstance(priority, int):
        raise InvalidJob(f"priority must be an integer, got {short_repr(priority)}")
    if priority not in PRIORITIES:
        raise InvalidJob(f"priority must be between {PRIORITIES[0]} and {PRIORITIES[-1]}, got {short_repr(priority)}")
    return int(priority)


def validate_timestamp(value: datetime, name: str = "available_at") -> datetime:
    """Return *value* in UTC, or raise `InvalidJob`."""
    if not isinstance(value, datetime):
        raise InvalidJob(f"{name} must be a datetime with a time zone, got {short_repr(value)}")
    if value.utcoffset() is None:
        raise InvalidJob(f"{name} must have a time zone, as in datetime.now(UTC), got the naive {value}")
    # Drivers can read the years 1 to 9999, and PostgreSQL converts to the session's time zone, so leave a margin.
    if not MINYEAR < value.year < MAXYEAR:
        raise InvalidJob(f"{name} must be in the years {MINYEAR + 1} to {MAXYEAR - 1}, got {value}")
    return value.astimezone(UTC)


def validate_delay(delay: timedelta | str, name: str = "delay") -> timedelta:
    """Return *delay* as a ``timedelta``, or raise `InvalidJob`."""
    try:
        duration = parse_duration(delay)
    except ValueError as error:
        raise InvalidJob(f"invalid {name}: {error}") from error
    if duration > MAX_DURATION:  # available_at could be a timestamp that drivers can't read
        raise InvalidJob(f"{name} must be at most {MAX_DURATION.days} days, got {short_repr(delay)}")
    return duration
