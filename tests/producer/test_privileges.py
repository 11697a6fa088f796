"""Each producer role of the schema reference can do its work with only the privileges that are listed there."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final
from uuid import UUID

import pytest
from sqlalchemy import Engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from tests.support.catalogs import run_sql
from tests.support.queues import add_jobs

UPDATE_JOB: Final = "UPDATE ON job"
DEPENDENCIES: Final = "SELECT, INSERT ON brooq_dependency"

Action = Callable[[Session, UUID], object]


def cancel_and_replay(session: Session, job_id: UUID) -> None:
    brooq.cancel(session, job_id)
    brooq.replay(session, job_id)


ROLES: Final[dict[str, tuple[Action, list[str]]]] = {
    "enqueue": (lambda session, _: session.add(Job("t", unique_key="k", on_failure="hook")), []),
    "cancel": (brooq.cancel, [UPDATE_JOB]),
    "depend": (lambda session, job_id: session.add(Job("t", depends_on=[job_id])), [UPDATE_JOB, DEPENDENCIES]),
    "replay": (
        cancel_and_replay,
        [
            UPDATE_JOB,
            "SELECT, INSERT, UPDATE, DELETE ON brooq_dependency",
            "SELECT, INSERT ON brooq_step, brooq_message",
        ],
    ),
    "send": (lambda session, job_id: brooq.send(session, job_id, "go", 1), ["SELECT, INSERT ON brooq_message"]),
    "override": (
        lambda session, _: brooq.set_limits(session, "t", rate_limit="1/s"),
        ["SELECT, INSERT, UPDATE, DELETE ON brooq_override"],
    ),
    "pause": (lambda session, _: brooq.pause(session, "t"), ["SELECT, INSERT ON brooq_pause"]),
    "resume": (lambda session, _: brooq.resume(session, "t"), ["SELECT, DELETE ON brooq_pause, brooq_hold, brooq_key"]),
}


@pytest.mark.parametrize(
    ("action", "privileges"),
    [
        pytest.param(*role, id=name, marks=() if name == "enqueue" else pytest.mark.extended)
        for name, role in ROLES.items()
    ],
)
def test_listed_privileges_suffice(engine: Engine, other_role: Engine, action: Action, privileges: list[str]) -> None:
    (job_id,) = add_jobs(engine, Job("t", unique_key="k"))
    for privilege in privileges:
        run_sql(engine, f"GRANT {privilege} TO {other_role.url.username}")

    with Session(other_role) as session, session.begin():
        action(session, job_id)
