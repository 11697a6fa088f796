"""A transactional job that waits in its handler while the test changes its row."""

from __future__ import annotations

import threading
from typing import Any

from sqlalchemy import text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from tests.support.sync_async import QueueHarness, write_effect
from tests.support.waiting import WAIT_TIMEOUT


class PausedJob:
    """A transactional job whose handler has written a row and is waiting for the test."""

    def __init__(self, harness: QueueHarness, **options: Any) -> None:
        self.harness = harness
        self.running, self.resume, self.finished = threading.Event(), threading.Event(), threading.Event()
        harness.transactional("t", self._handle, **options)
        harness.transactional("unrelated", lambda _, session: write_effect(session, 2))
        harness.start()  # before the handler may block the loop
        (self.job_id,) = harness.add(brooq.Job("t"))
        assert self.running.wait(WAIT_TIMEOUT)

    def _handle(self, claim: brooq.Claim, session: Session) -> None:
        write_effect(session, claim.attempt)
        claim.chain(brooq.Job("follow-up"))
        self.running.set()
        try:
            self.resume.wait(WAIT_TIMEOUT)  # ignores interruptions, even in an event loop
            session.execute(text("SELECT 1"))
        finally:
            self.finished.set()

    def finish(self) -> None:
        """Let the handler return."""
        self.resume.set()
        assert self.finished.wait(WAIT_TIMEOUT)

    def assert_rolled_back(self, outcomes: dict[str, int]) -> None:
        """Finish the handler, then check that nothing was committed and that the next job runs."""
        self.finish()
        (other,) = self.harness.add(brooq.Job("unrelated"))
        self.harness.wait_for_state(other, "done")  # proves that the only slot was freed
        assert self.harness.notes() == [2]
        assert self.harness.outcomes("t") == outcomes
        assert self.harness.jobs("follow-up") == []
