"""Wait for the result of a job."""

from __future__ import annotations

import time
from typing import Any, Final
from uuid import UUID

from sqlalchemy import Engine

from sqlalchemy_brooq.db.connecting import check_out
from sqlalchemy_brooq.db.sql.enqueue import find_outcome
from sqlalchemy_brooq.errors import JobNotFound, JobUnsuccessful, ResultUnavailable
from sqlalchemy_brooq.models import (
    parse_job_id,
)
from sqlalchemy_brooq.states import TERMINAL, JobState
from sqlalchemy_brooq.util.durations import DurationLike, parse_timeout

_MIN_POLL_INTERVAL: Final = 0.005
_MAX_POLL_INTERVAL: Final = 0.5


class ResultPoller:
    """Reads the state of a job, each time in a new transaction. Arguments and errors are those of `Queue.result`.

    It polls, because a notification would cost every job and miss plain SQL.
    """

    def __init__(self, engine: Engine, job_id: UUID | str, timeout: DurationLike | float) -> None:
        self._engine = engine
        self._job_id = parse_job_id(job_id)
        self._timeout = parse_timeout(timeout)
        self._started = time.monotonic()
        self.result: Any = None

    def poll(self) -> float | None:
        """Return the seconds until the next poll, or ``None`` if the job is done and `result` is set."""
        with check_out(self._engine) as connection:
            row = connection.execute(find_outcome(), {"job_id": self._job_id}).first()
        if row is None:
            raise JobNotFound(self._job_id)
        if row.state == JobState.DONE:
            if row.result_dropped:
                raise ResultUnavailable(self._job_id)
            self.result = row.result
            return None
        if row.state in TERMINAL:
            raise JobUnsuccessful(self._job_id, JobState(row.state), row.last_error)
        elapsed = time.monotonic() - self._started
        if elapsed >= self._timeout:
            raise TimeoutError(f"job {self._job_id} is still {row.state} after {self._timeout:g} s")
        return min(max(elapsed / 10, _MIN_POLL_INTERVAL), _MAX_POLL_INTERVAL, self._timeout - elapsed)
