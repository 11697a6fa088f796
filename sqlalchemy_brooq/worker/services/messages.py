"""The resolver's work for messages: it wakes a suspended job when the message that the job waits for arrives.

A sender only inserts a row into ``brooq_message``. An attempt whose wait times out inserts the same key, so a
message is either delivered or timed out. The deadline is in ``brooq_wait``, where it cannot collide with a sender.

The messages that are not ``resolved`` are the work list. What happens to a message depends on its job:

- If the job is suspended for the message, it is made ready. The outcome of the attempt has listed the name in
  ``job.receiving``, which distinguishes a wait from other delays. A locked job is tried again in the next pass.
- If the job is running and has recorded a wait for the message, the attempt may have missed the message and be about to
  end. The message stays in the list, and is skipped until the attempt has ended.
- If the job was replayed before the message committed, the copy that continues it gets the message, and these rules
  apply to that job.
- Otherwise the job will find the message itself: an attempt reads the messages after its claim, and again after it
  records a wait. It first copies the messages of the jobs that it continues, because a replay and the resolver may not
  have seen each other's writes.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final
from uuid import UUID

from sqlalchemy import Connection

from sqlalchemy_brooq.db.errors import isolate_rejected_rows
from sqlalchemy_brooq.db.sql import messages as sql
from sqlalchemy_brooq.producer.replays import find_latest_copy
from sqlalchemy_brooq.util.uuid7 import MIN_ID

CHUNK_SIZE: Final = 200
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
        self._late: set[UUID] = set()

    def run(self, cursor: MessageKey | None) -> MessageKey | None:
        """Resolve the messages after *cursor*, and return the next cursor. A pass begins and ends with ``None``."""
        after_id, after_name = cursor or (MIN_ID, "")
        parameters = {"after_id": after_id, "after_name": after_name, "chunk_size": CHUNK_SIZE}
        due = self._connection.execute(sql.lock_due(), parameters).all()
        keys = [(row.job_id, row.name) for row in due]
        self._late = {row.job_id for row in due if row.is_late}
        if not keys:
            return None
        for (job_id, _), error in isolate_rejected_rows([keys], self._resolve):
            self.rejected[job_id] = error
        return keys[-1] if len(keys) == CHUNK_SIZE else None

    def _resolve(self, keys: list[MessageKey]) -> None:
        with self._connection.begin_nested():
            job_ids, names = zip(*keys, *self._forward(keys), strict=True)
            parameters = {"message_job_id": job_ids, "message_name": names}
            self.topics.update(self._connection.scalars(sql.wake_receivers(), parameters))
            self._connection.execute(sql.mark_resolved(), parameters)

    def _forward(self, keys: list[MessageKey]) -> Iterator[MessageKey]:
        """Copy each message for a job that has been replayed to the latest replay, and yield the new keys.

        A message that the replay already has is not yielded, because another resolver may have locked it.
        """
        wanted = []
        for job_id, name in keys:
            copy = find_latest_copy(self._connection, job_id) if job_id in self._late else None
            if copy is not None and job_id in copy.predecessors:
                wanted.append((name, copy.id, job_id))
        # Two resolvers can insert the same keys, from different predecessors. A common order avoids a deadlock.
        for name, copy_id, job_id in sorted(wanted):
            if self._connection.execute(sql.forward(), {"job_id": job_id, "message": name, "copy_id": copy_id}).all():
                yield copy_id, name
