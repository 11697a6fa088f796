"""Who canceled, replayed, paused or limited something, and why: the arguments ``by`` and ``reason``."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from sqlalchemy_brooq.errors import InvalidJob
from sqlalchemy_brooq.models.validation import UNSTORABLE_CHARACTER
from sqlalchemy_brooq.states import MAX_NAME_LENGTH
from sqlalchemy_brooq.util import short_repr

MAX_REASON_LENGTH: Final = 1_000


@dataclass(frozen=True, slots=True)
class Attribution:
    """Who made a change, and why. Either may be unknown."""

    by: str | None = None
    reason: str | None = None

    def __bool__(self) -> bool:
        return bool(self.by or self.reason)

    def __str__(self) -> str:
        """Return text that can follow a verb, such as ``by ada (duplicate order)``. It is not escaped."""
        return " ".join(filter(None, (self.by and f"by {self.by}", self.reason and f"({self.reason})")))


ANONYMOUS: Final = Attribution()


def validate_attribution(by: str | None = None, reason: str | None = None) -> Attribution:
    """Return the arguments ``by`` and ``reason`` as they are stored, or raise `InvalidJob`. ``""`` means none."""
    return Attribution(_validate_text("by", by, MAX_NAME_LENGTH), _validate_text("reason", reason, MAX_REASON_LENGTH))


def user_label(name: str) -> str:
    """Return the name of an OS or dashboard user, truncated and cleaned so that it is always a valid ``by``."""
    return UNSTORABLE_CHARACTER.sub("\N{REPLACEMENT CHARACTER}", name)[:MAX_NAME_LENGTH]


def _validate_text(name: str, text: str | None, max_length: int) -> str | None:
    if text is None:
        return None
    if not isinstance(text, str):
        raise InvalidJob(f"{name} must be a string or None, got {short_repr(text)}")
    if len(text) > max_length:
        raise InvalidJob(f"{name} must have at most {max_length} characters, got {len(text)}")
    if UNSTORABLE_CHARACTER.search(text):
        raise InvalidJob(f"{name} must not contain NUL or a lone surrogate, got {short_repr(text)}")
    return str.__str__(text) or None
