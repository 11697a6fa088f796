"""The pages of the dashboard: overview, jobs, one job, and retention.

They work without scripts. With scripts, they update themselves: parts of a page also have an address of their own,
which returns only that part.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from http import HTTPStatus
from typing import Any, Final
from uuid import UUID

from flask import Blueprint, Response, abort, redirect, render_template, request, url_for
from flask.blueprints import BlueprintSetupState
from flask.typing import ResponseReturnValue

from sqlalchemy_brooq import __version__
from sqlalchemy_brooq.admin.bulk import BulkResult
from sqlalchemy_brooq.admin.jobs import InvalidQuery, JobView
from sqlalchemy_brooq.admin.stats import Throughput
from sqlalchemy_brooq.errors import JobNotFound
from sqlalchemy_brooq.states import CLAIMABLE, HELD, TERMINAL, JobState
from sqlalchemy_brooq.web import charts, current, formatting, timeline
from sqlalchemy_brooq.web.backend import MOST, Answer
from sqlalchemy_brooq.web.bulk import bulk
from sqlalchemy_brooq.web.charts import DAY, HOUR, Period
from sqlalchemy_brooq.web.forms import JobForm, Trail
from sqlalchemy_brooq.web.glance import glance

pages: Final = Blueprint("pages", __name__)

LISTED: Final = 8
"""The number of jobs in the lists of the overview."""
PAGE: Final = 50
"""The number of jobs on a page of results."""
PART: Final = "Brooq-Part"
"""The header that marks an answer as a part of a page."""
NOTES: Final = {
    "over": "It was over already, so there was nothing to cancel.",
    "again": "It was replayed before: this is that replay.",
    "replayed": "This is the replay: a new job with the same payload.",
    "held": "Nothing was changed: somebody else's transaction holds this job. Try again.",
    "unfit": "Nothing was changed: it is in another state by now.",
    "canceled": "Canceled. If a worker runs it, its handler is told at its next check.",
}
"""Messages about what was just done. The argument ``note`` of an address contains a name of them."""


@pages.record_once
def _prepare(state: BlueprintSetupState) -> None:
    app = state.app
    app.jinja_env.filters.update(formatting.FILTERS)
    app.jinja_env.trim_blocks = app.jinja_env.lstrip_blocks = True


@pages.app_context_processor
def _common() -> dict[str, Any]:
    """Return the variables that all templates use."""
    return {
        "asset": lambda name: url_for("static", filename=name, v=__version__),
        "now": datetime.now(UTC),
        "page": (request.endpoint or "").removeprefix("pages."),
        "can_log_out": any(name in request.cookies for name in current.access().cookies),
        "states": list(JobState),
        "active": CLAIMABLE | HELD,
        "terminal": TERMINAL,
        "most": MOST,
    }


# -- the overview


@pages.get("/")
def overview() -> str:
    """Show the overview."""
    return render_template(
        "overview.html", **{name: value for part in OVERVIEW.values() for name, value in part().items()}
    )


@pages.get("/parts/<name>")
def part(name: str) -> Response:
    """Return a part of the overview."""
    if name not in OVERVIEW:
        abort(HTTPStatus.NOT_FOUND)
    return _part(name, **OVERVIEW[name]())


def _glance() -> dict[str, Any]:
    backend = current.backend()
    return {"glance": glance(backend.topics(), backend.holders(), _ended(HOUR), _ended(DAY))}


def _activity() -> dict[str, Any]:
    return {"activity": [_charted(period) for period in (HOUR, DAY)]}


def _charted(period: Period) -> dict[str, Any]:
    answer = _ended(period)
    found = answer.value
    drawn = None
    if found is not None:
        drawn = charts.chart(period, found.moments, charts.summed(found.topics.values(), len(found.moments)))
    return {"id": period.name.replace(" ", "-").lower(), "name": period.name, "chart": drawn, "reason": answer.reason}


def _ended(period: Period) -> Answer[Throughput]:
    return current.backend().throughput(period.length, period.buckets)


def _flight() -> dict[str, Any]:
    backend = current.backend()
    return {"flight": backend.in_flight(LISTED + 1), "holders": backend.holders(), "limit": LISTED}


def _died() -> dict[str, Any]:
    return {"died": current.backend().died(LISTED + 1), "limit": LISTED}


OVERVIEW: Final[dict[str, Callable[[], dict[str, Any]]]] = {
    "glance": _glance,
    "activity": _activity,
    "flight": _flight,
    "died": _died,
}
"""Part of the overview -> the function that returns the variables of its template."""


# -- jobs


@pages.get("/jobs")
def jobs() -> ResponseReturnValue:
    """Show the jobs that match the search form."""
    form = JobForm.of(request.args)
    if form.job_id is not None and _exists(form.job_id):
        return redirect(url_for("pages.job", job_id=form.job_id))
    try:
        return render_template("jobs.html", **_found(form))
    except InvalidQuery as error:
        return render_template("jobs.html", form=form, problem=str(error)), HTTPStatus.UNPROCESSABLE_ENTITY


@pages.get("/jobs/part")
def jobs_part() -> Response:
    """Return only the list of jobs."""
    return _part("rows", **_found(JobForm.of(request.args)))


def _found(form: JobForm) -> dict[str, Any]:
    trail, query = Trail.of(request.args), form.query()
    return {
        "form": form,
        "trail": trail,
        "found": current.backend().jobs(query, trail.after, PAGE),
        "by_end": query.by_end,
    }


def _exists(job_id: UUID) -> bool:
    try:
        current.backend().job(job_id)
    except JobNotFound:
        return False
    return True


# -- one job


@pages.get("/jobs/<uuid:job_id>")
def job(job_id: UUID) -> str:
    """Show everything about a job."""
    note = NOTES.get(request.args.get("note", ""))
    return render_template("job.html", note=note, **_described(job_id))


@pages.get("/jobs/<uuid:job_id>/part")
def job_part(job_id: UUID) -> Response:
    """Return only the content of a job's page."""
    return _part("job", **_described(job_id))


def _described(job_id: UUID) -> dict[str, Any]:
    found: JobView = current.backend().job(job_id)
    return {"job": found, "steps": timeline.steps(found), "parts": timeline.parts(found), "width": timeline.WIDTH}


@pages.post("/jobs/<uuid:job_id>/cancel")
def cancel(job_id: UUID) -> Response:
    """Cancel a job."""
    counts = current.backend().cancel([job_id], who=current.who()).counts
    note = _left(job_id, counts) or ("over" if counts.already else "canceled")
    return _see("pages.job", job_id=job_id, note=note)


@pages.post("/jobs/<uuid:job_id>/replay")
def replay(job_id: UUID) -> Response:
    """Replay a job."""
    changes = current.backend().replay([job_id], who=current.who())
    found = changes.replays.get(job_id)
    if found is None:
        return _see("pages.job", job_id=job_id, note=_left(job_id, changes.counts) or "unfit")
    return _see("pages.job", job_id=found.id, note="replayed" if found.created else "again")


def _left(job_id: UUID, counts: BulkResult) -> str | None:
    """Return the name of the note that says why a job was not changed; ``None`` if it was.

    Raises:
        JobNotFound: There is no such job.
    """
    if counts.missing:
        raise JobNotFound(job_id)
    if counts.held:
        return "held"
    return "unfit" if counts.unfit else None


# -- retention


@pages.get("/retention")
def retention() -> str:
    """Show how long jobs are kept, and how many are due for deletion."""
    return render_template("retention.html", retention=current.backend().retention())


@pages.get("/retention/part")
def retention_part() -> Response:
    """Return only the content of the retention page."""
    return _part("retention", retention=current.backend().retention())


# -- login


@pages.route("/login", methods=["GET", "POST"])
def login() -> ResponseReturnValue:
    """Show the login form, or check the token that was sent with it. The token never appears in an address or a
    cookie.
    """
    target = _own(request.values.get("next", ""))
    if request.method == "GET":
        if current.grant() is not None:
            return redirect(target)
        return render_template("login.html", next=request.args.get("next", ""), wrong=False)
    answer = _see_path(target)
    if current.log_in(request.form.get("token", ""), answer):
        return answer
    return render_template("login.html", next=request.form.get("next", ""), wrong=True), HTTPStatus.UNAUTHORIZED


@pages.post("/logout")
def logout() -> Response:
    """End the login of this browser."""
    answer = _see("pages.login")
    current.log_out(answer)
    return answer


def _own(path: str) -> str:
    """Return the address of *path* if it is a page of this application, otherwise that of the overview."""
    is_ours = path.startswith("/") and not path.startswith(("//", "/\\")) and path.isprintable()
    return request.root_path + path if is_ours else url_for("pages.overview")


# -- answers


def _part(name: str, **context: Any) -> Response:
    answer = Response(render_template(f"parts/{name}.html", **context))
    answer.headers[PART] = name
    return answer


def _see(endpoint: str, **values: Any) -> Response:
    return _see_path(url_for(endpoint, **values))


def _see_path(path: str) -> Response:
    return Response(status=HTTPStatus.SEE_OTHER, headers={"Location": path})


pages.register_blueprint(bulk)
