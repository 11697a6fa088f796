"""The pages that cancel or replay several jobs: the first shows how many, and the second changes them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Final
from uuid import UUID

from flask import Blueprint, abort, render_template, request
from flask.typing import ResponseReturnValue
from werkzeug.datastructures import MultiDict

from sqlalchemy_brooq.admin.bulk import BulkResult
from sqlalchemy_brooq.admin.jobs import InvalidQuery, JobQuery
from sqlalchemy_brooq.states import JobState
from sqlalchemy_brooq.util import short_repr
from sqlalchemy_brooq.web import current
from sqlalchemy_brooq.web.backend import MOST, Grown
from sqlalchemy_brooq.web.forms import JobForm

bulk: Final = Blueprint("bulk", __name__)

CANCEL: Final = "cancel"
REPLAY: Final = "replay"
EVERYTHING: Final = "everything"
"""The field which says that all jobs matching the form are selected, not only the ticked ones."""
_DIGITS: Final = 9


@dataclass(frozen=True, slots=True)
class Plan:
    """The action, and the jobs that it is for."""

    action: str
    form: JobForm
    ids: tuple[UUID, ...] = ()
    """The IDs of the ticked jobs; empty if all matching jobs are selected."""
    everything: bool = False

    @classmethod
    def of(cls, given: MultiDict[str, str]) -> Plan:
        """Return the plan that the form's fields describe.

        Raises:
            InvalidQuery: A field is invalid.
        """
        action = given.get("action", "")
        if action not in (CANCEL, REPLAY):
            raise InvalidQuery(f"the action must be cancel or replay, not {short_repr(action)}")
        form, everything = JobForm.of(given), EVERYTHING in given
        return cls(action, form, () if everything else tuple(map(_id, dict.fromkeys(given.getlist("id")))), everything)

    @property
    def states(self) -> frozenset[JobState]:
        """The states of the jobs that the action can change."""
        found = self.form.cancelable if self.action == CANCEL else self.form.replayable
        if not found:
            raise InvalidQuery(f"there is no job to {self.action} in these states: choose others")
        return found

    @property
    def query(self) -> JobQuery:
        """The query for the jobs."""
        return self.form.query(self.states)


@bulk.get("/jobs/bulk")
def preview() -> ResponseReturnValue:
    """Show how many jobs would be changed."""
    return _preview(Plan.of(request.args))


@bulk.post("/jobs/bulk")
def change() -> ResponseReturnValue:
    """Change the jobs, unless more jobs match now than were shown."""
    plan = Plan.of(request.form)
    expected = request.form.get("expected", "")
    if plan.everything and not (expected.isdecimal() and len(expected) < _DIGITS):
        raise InvalidQuery("the number of expected jobs is missing: go back and count them again")
    try:
        counts = _done(plan, int(expected) if plan.everything else None)
    except Grown as error:
        return _preview(plan, str(error)), HTTPStatus.CONFLICT
    return render_template("changed.html", plan=plan, counts=counts, rest=_rest(counts))


def _preview(plan: Plan, problem: str | None = None) -> str:
    if not current.may_write():
        abort(HTTPStatus.FORBIDDEN, "you may only read, not change anything")
    return render_template("bulk.html", plan=plan, problem=problem, **_counted(plan))


def _counted(plan: Plan) -> dict[str, Any]:
    if not plan.everything:
        return {"answer": None, "total": len(plan.ids), "period": None, "too_many": False, "most": MOST}
    query = plan.query
    answer = current.backend().count(query)
    matches = answer.value
    return {
        "answer": answer,
        "total": None if matches is None else matches.total - matches.replayed,
        "period": None if query.has_end_range else query.period,
        "too_many": matches is not None and matches.total > MOST,
        "most": MOST,
    }


def _done(plan: Plan, expected: int | None) -> BulkResult:
    backend, who = current.backend(), current.who()
    act = backend.cancel if plan.action == CANCEL else backend.replay
    return act(plan.query if plan.everything else plan.ids, who=who, expected=expected).counts


def _rest(counts: BulkResult) -> Mapping[str, int]:
    """Return the numbers of jobs that were not changed, by reason."""
    found = {
        "already": counts.already,
        "unfit": counts.unfit,
        "held": counts.held,
        "missing": len(counts.missing),
    }
    return {name: count for name, count in found.items() if count}


def _id(text: str) -> UUID:
    try:
        return UUID(text)
    except ValueError:
        raise InvalidQuery("a job's id is a UUID") from None
