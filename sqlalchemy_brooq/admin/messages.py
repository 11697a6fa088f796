"""Sends a message to a job on behalf of an operator, who needs to know why it was not stored."""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import timedelta
from typing import Any
from uuid import UUID

from sqlalchemy_brooq.config import server_timeout
from sqlalchemy_brooq.db.sql import messages as messages_sql
from sqlalchemy_brooq.db.sql.common import set_statement_timeout
from sqlalchemy_brooq.db.transactions import Transactions
from sqlalchemy_brooq.errors import JobNotFound, PayloadError
from sqlalchemy_brooq.producer.api import send
from sqlalchemy_brooq.producer.replays import find_latest_copy


@dataclass(frozen=True, slots=True)
class Delivery:
    """The result of sending a message. It is true if the message was stored."""

    job_id: UUID
    """The addressed job or, if that was replayed, its latest copy."""
    refusal: str | None = None
    """Why the message was not stored."""

    def __bool__(self) -> bool:
        return self.refusal is None


def parse_value(text: str) -> Any:
    """Decode the JSON that an operator has typed, or raise `PayloadError`. Blank text means ``null``."""
    try:
        return json.loads(text) if text.strip() else None
    except (ValueError, RecursionError) as error:
        raise PayloadError(
            f'the value is not valid JSON ({error}): write it like "yes", 42 or {{"ok": true}}'
        ) from None


def send_message(transactions: Transactions, job_id: UUID, name: str, value: Any, timeout: timedelta) -> Delivery:
    """Send a message in its own transaction. The errors are those of `send`. A *timeout* of zero means no limit."""
    with transactions() as connection:
        connection.execute(set_statement_timeout(), {"milliseconds": server_timeout(timeout)})
        is_stored = send(connection, job_id, name, value)
        job = find_latest_copy(connection, job_id)
        if job is None:
            raise JobNotFound(job_id)
        if is_stored:
            return Delivery(job.id)
        existing = connection.execute(messages_sql.load_messages(by_name=True), {"job_id": job.id, "message": name})
        has_timed_out = any(row.timed_out for row in existing)
    if job.has_ended:
        return Delivery(job.id, "the job has already finished, so it cannot receive a message")
    if has_timed_out:
        return Delivery(job.id, f"the job's wait for the message {name!r} has already timed out")
    return Delivery(job.id, f"the message {name!r} was already sent, and the job keeps its first value")
