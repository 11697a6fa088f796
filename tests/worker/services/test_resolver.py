"""Blocked jobs are released or canceled when their parents have ended."""

from __future__ import annotations

from sqlalchemy import Engine

from sqlalchemy_brooq import Job
from tests.support.failed_jobs import replay
from tests.support.graphs import edges, end, resolve, statuses
from tests.support.queues import add_jobs, count_rows
from tests.support.waiting import job_row


def test_verdict_comes_when_all_parents_have_ended(engine: Engine) -> None:
    parents = add_jobs(engine, Job("t"), Job("t"), Job("t"))
    child, cleanup = add_jobs(engine, Job("t", depends_on=parents), Job("t", after=parents))
    rest = add_jobs(engine, Job("t", depends_on=[child]), Job("t", after=[child]))
    updated_at = job_row(engine, parents[2])["updated_at"]

    for index, state in ((2, "canceled"), (0, "done"), (1, "done")):
        resolve(engine)
        assert statuses(engine, child, cleanup, *rest) == ["blocked"] * 4
        end(engine, state, parents[index])
    resolve(engine, 2)

    assert statuses(engine, child, cleanup, *rest) == ["canceled", "ready", "canceled", "ready"]
    assert job_row(engine, child)["last_error"] == f"DependencyFailed: parent {parents[2]} is canceled"
    assert job_row(engine, parents[2])["updated_at"] == updated_at
    assert count_rows(engine, "job WHERE awaited") == 0


def test_parent_that_is_listed_with_its_copy_stays_required(engine: Engine) -> None:
    (parent,) = add_jobs(engine, Job("t"))
    end(engine, "dead", parent)
    copy = replay(engine, parent)
    (child,) = add_jobs(engine, Job("t", depends_on=[parent], after=[copy]))

    resolve(engine)

    assert edges(engine) == {(child, copy, True)}
