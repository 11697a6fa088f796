"""Who canceled, replayed, paused or limited something, and why: the arguments ``by`` and ``reason``."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from sqlalchemy_brooq.models.validation import UNSTORABLE_CHARACTER, validate_text
from sqlalchemy_brooq.states import MAX_NAME_LENGTH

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
    return Attribution(validate_text(by, "by"), validate_text(reason, "reason", MAX_REASON_LENGTH))


def user_label(name: str) -> str:
    """Return the name of an OS or dashboard user, truncated and cleaned so that it is always a valid ``by``."""
    return UNSTORABLE_CHARACTER.sub("\N{REPLACEMENT CHARACTER}", name)[:MAX_NAME_LENGTH]
