"""Celery's control commands. ``revoke`` cancels jobs, and the others need a broker."""

from __future__ import annotations

from typing import Any

from celery import states
from celery.app import control

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.contrib.celery import internals
from sqlalchemy_brooq.contrib.celery.messages import REVOKED, STARTED, TASK_ID


class Control(control.Control):
    """The class of ``app.control``."""

    def revoke(self, task_id: Any, destination: Any = None, terminate: bool = False, *args: Any, **options: Any) -> Any:
        """Keep the tasks with one ID or a list of IDs from starting, and tell the broker's workers if there are any."""
        if terminate:
            raise brooq.ConfigError(["terminate: a running task cannot be killed; revoke it without terminate=True"])
        task_ids = [str(each) for each in task_id] if isinstance(task_id, list | tuple | set) else [str(task_id)]
        producer = self.app._producer  # noqa: SLF001
        with producer.begin() as connection:
            for job_id, state, meta in producer.update_meta(connection, {REVOKED: True}, key=TASK_ID, values=task_ids):
                # The worker would treat a running task as hung if its job were canceled, and end its process.
                if not (state is brooq.JobState.PROCESSING and meta.get(STARTED)):
                    brooq.cancel(connection, job_id, reason="revoked")
        for each in task_ids:  # also for a task that has no job yet
            if internals.stored_state(self.app.backend, each) in (states.PENDING, states.RETRY):
                internals.store_revoked(self.app.backend, each)
        if not self._has_broker:
            return None
        return super().revoke(task_id, destination, terminate, *args, **options)

    def broadcast(self, command: str, *args: Any, **options: Any) -> Any:
        """Send *command* to the broker's workers."""
        self._require_broker(command)
        return super().broadcast(command, *args, **options)

    def purge(self, connection: Any = None) -> Any:
        """Delete the messages in the broker."""
        self._require_broker("purge")
        return super().purge(connection)

    discard_all = purge

    @property
    def _has_broker(self) -> bool:
        return bool(self.app._routing.has_broker)  # noqa: SLF001

    def _require_broker(self, command: str) -> None:
        if not self._has_broker:
            fix = "set broker_url, or use the commands of brooq-worker"
            raise brooq.ConfigError([f"control: {command} only reaches Celery's workers, via a broker; {fix}"])
