"""Enqueues the *hook* of a dead or canceled job: a job of the topic in its ``on_failure``.

However a job fails, even with plain SQL, PostgreSQL adds it to the partial index ``job_hook_due`` if it has an
``on_failure``. One transaction inserts the hook and sets the failed job's ``hook_id``, which removes that job from the
index. So there is exactly one hook, and a job that succeeds costs nothing.

The failed job is the hook's parent. The hook is never blocked, so it keeps this parent even if the job is replayed.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Final
from uuid import UUID

from sqlalchemy.exc import DBAPIError

from sqlalchemy_brooq.db.errors import isolate_rejected_rows
from sqlalchemy_brooq.db.sql import hooks as sql
from sqlalchemy_brooq.db.sql.dependencies import edge_parameters
from sqlalchemy_brooq.db.transactions import Transactions
from sqlalchemy_brooq.producer import notify
from sqlalchemy_brooq.util.uuid7 import MIN_ID, new_id
from sqlalchemy_brooq.worker.service import ChunkSize, RejectionLog

CHUNK_SIZE: Final = 200
"""Hooks per transaction."""


class HookEnqueuer:
    """Enqueues the hooks that are due, in chunks. A job that is locked or rejected is left for the next pass.

    Args:
        transactions: Begins a transaction.
        ignored: The IDs of jobs that get no hook.
    """

    def __init__(self, transactions: Transactions, ignored: Container[UUID] = ()) -> None:
        self._ignored = ignored
        self._transactions = transactions
        self._chunk_size = ChunkSize(CHUNK_SIZE)
        self._cursor = MIN_ID
        self.rejections = RejectionLog("enqueue the hook of")

    def run_chunk(self) -> bool:
        """Enqueue the next chunk of hooks, and return whether the current pass needs another chunk."""
        size = self._chunk_size.value
        with self._transactions() as connection:
            ids = list(connection.scalars(sql.failed_jobs(), {"after_id": self._cursor, "chunk_size": size}))
        due = [job_id for job_id in ids if job_id not in self._ignored]
        try:
            self.rejections.report(isolate_rejected_rows([due] if due else [], self._enqueue))
        except DBAPIError as error:
            if self._chunk_size.reduce_after(error, "resolver: enqueuing the hooks of failed jobs"):
                return True
            raise
        self._chunk_size.record_success()
        has_more = len(ids) == size
        self._cursor = ids[-1] if has_more else MIN_ID
        return has_more

    def _enqueue(self, ids: list[UUID]) -> None:
        with notify.transaction(self._transactions) as (connection, changes):
            failed = connection.execute(sql.assign_hooks(), {"job_id": ids, "job_hook_id": [new_id() for _ in ids]})
            hook_ids = {job.id: job.hook_id for job in failed}
            if not hook_ids:
                return
            edges = edge_parameters((hook_id, job_id, False, 0) for job_id, hook_id in hook_ids.items())
            for hook in connection.execute(sql.insert_hooks(), {"job_id": list(hook_ids), **edges}):
                changes.count(hook.topic, created=True)
