"""Records the order in which `drain` runs the jobs of a topic with limits."""

from __future__ import annotations

from typing import Any

from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing


class Recorder:
    """A queue whose handler records the payloads, and raises the exception in `errors` once."""

    def __init__(self, queue: brooq.Queue, **options: Any) -> None:
        self.queue = queue
        self.errors: dict[str, Exception] = {}
        self.ran: list[str] = []
        queue.register("t", self._handle, backoff=["1h"], **options)

    def drain(self, session: Session) -> list[str]:
        self.ran = []
        testing.drain(session, self.queue)
        return self.ran

    def _handle(self, claim: brooq.Claim) -> None:
        self.ran.append(claim.payload)
        if error := self.errors.pop(claim.payload, None):
            raise error


def job(name: str, key: str | None, **options: Any) -> brooq.Job:
    return brooq.Job("t", name, concurrency_key=key, **options)
