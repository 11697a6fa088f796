"""Converts the return values of handlers to JSON text, if they are to be stored (``keep_result=True``)."""

from __future__ import annotations

import inspect
from typing import Any, Final

from sqlalchemy_brooq import payload as payloads
from sqlalchemy_brooq.db.errors import format_error
from sqlalchemy_brooq.errors import PayloadError
from sqlalchemy_brooq.payload import Serializer
from sqlalchemy_brooq.states import LogEvent
from sqlalchemy_brooq.util.log import log
from sqlalchemy_brooq.worker.attempt import Attempt
from sqlalchemy_brooq.worker.events import claim_fields

MAX_RESULT: Final = 2**23
"""The most characters of JSON that are stored. A huge result would delay the other outcomes of its batch."""


class Results:
    """Converts return values to JSON text.

    Args:
        serializer: The engine's ``json_serializer``; ``None`` means the standard library's.
    """

    def __init__(self, serializer: Serializer | None) -> None:
        self._serializer = serializer

    def text(self, attempt: Attempt, result: Any) -> str | None:
        """Return *result* as JSON text; ``None`` if it is not to be stored, or can't be stored, which is logged.

        Raises:
            TypeError: *result* is a coroutine, since the handler is not ``async def``. It has done nothing yet.
        """
        if inspect.iscoroutine(result):
            result.close()
            raise TypeError("the handler returned a coroutine that nobody awaits: write it as `async def`")
        if not attempt.handler.options.keep_result:
            return None
        try:
            return _of_a_size(payloads.encode_payload(result, self._serializer, "the result"))
        except Exception as error:  # noqa: BLE001 - the value is the handler's, and may do anything when it is read
            said = "the result of %s %s can't be stored; the job is done without it: %s"
            claim = attempt.claim
            extra = {"event": LogEvent.RESULT_LEFT_OUT.value, **claim_fields(claim)}
            log.error(said, claim.topic, claim.id, format_error(error), extra=extra)
            return None


def _of_a_size(text: str) -> str:
    if len(text) > MAX_RESULT:
        raise PayloadError(f"it has {len(text)} characters of JSON; at most {MAX_RESULT} are kept")
    return text
