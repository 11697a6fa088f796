"""The resolver's work for messages: it wakes the jobs that are suspended for one.

A sender only inserts a row into ``brooq_message``. An attempt that has waited long enough inserts the same key, so a
message is either delivered or timed out. The deadline is in ``brooq_wait``, where it cannot collide with a sender.

The messages that are not ``resolved`` are the work list. What happens to one depends on its job:

- If the job is suspended for it, the job is made ready. The outcome of the attempt has listed the name in
  ``job.receiving``, which tells this delay from all others. A locked job is tried again in the next pass.
- If the job is running and has recorded a wait for it, the attempt may have missed it and be about to end. The message
  stays in the list, and is passed over until then.
- Otherwise the job will find it: an attempt reads the messages after its claim, and again after it records a wait.
"""

from __future__ import annotations

from typing import Final
from uuid import UUID

from sqlalchemy import Connection

from sqlalchemy_brooq.db.errors import isolate_rejected_rows
from sqlalchemy_brooq.db.sql import messages as sql
from sqlalchemy_brooq.util.uuid7 import MIN_ID

BATCH_SIZE: Final = 200
"""Messages per transaction."""

MessageKey = tuple[UUID, str]
"""The ``job_id`` and ``name`` of a message."""


class MessageResolver:
    """Resolves due messages in the transaction of *connection*, and records what it did."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self.topics: set[str] = set()
        """The topics with a job that was made ready."""
        self.rejected: dict[UUID, Exception] = {}
        """The jobs whose update an application's trigger or constraint has rejected."""

    def run(self, cursor: MessageKey | None) -> MessageKey | None:
        """Resolve the messages after *cursor*, and return the next cursor. A pass begins and ends with ``None``."""
        after_id, after_name = cursor or (MIN_ID, "")
        parameters = {"after_id": after_id, "after_name": after_name, "batch": BATCH_SIZE}
        keys = [(row.job_id, row.name) for row in self._connection.execute(sql.lock_due(), parameters)]
        if not keys:
            return None
        for (job_id, _), error in isolate_rejected_rows([keys], self._resolve):
            self.rejected[job_id] = error
        return keys[-1] if len(keys) == BATCH_SIZE else None

    def _resolve(self, keys: list[MessageKey]) -> None:
        job_ids, names = zip(*keys, strict=True)
        parameters = {"message_job_id": job_ids, "message_name": names}
        with self._connection.begin_nested():
            self.topics.update(self._connection.scalars(sql.wake_receivers(), parameters))
            self._connection.execute(sql.mark_resolved(), parameters)
