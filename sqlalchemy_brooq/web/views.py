"""The dashboard's pages.

Every page works without JavaScript. Sections that update live are partial templates with a URL of their own.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from datetime import UTC, datetime, timedelta
from http import HTTPStatus
from typing import Any, Final
from uuid import UUID

from flask import Blueprint, current_app, g, redirect, render_template, request, url_for
from flask.blueprints import BlueprintSetupState
from flask.typing import ResponseReturnValue
from sqlalchemy import QueuePool

from sqlalchemy_brooq import __version__
from sqlalchemy_brooq.admin import backlog, stats
from sqlalchemy_brooq.admin.details import JobDetails
from sqlalchemy_brooq.admin.jobs import InvalidQuery, JobPage, JobQuery, MatchCounts, QueryTimeout, ReplayChoices
from sqlalchemy_brooq.admin.messages import parse_value
from sqlalchemy_brooq.admin.redact import HIDDEN
from sqlalchemy_brooq.admin.stalls import Stalls
from sqlalchemy_brooq.admin.topics import TopicStatus
from sqlalchemy_brooq.admin.workflows import Workflow
from sqlalchemy_brooq.db.sql.jobs import TOO_LARGE
from sqlalchemy_brooq.errors import InvalidJob
from sqlalchemy_brooq.models import validate_topic
from sqlalchemy_brooq.models.attribution import MAX_REASON_LENGTH, Attribution
from sqlalchemy_brooq.models.faults import advise_on_fault, describe_fault
from sqlalchemy_brooq.producer.replays import ReplayMode
from sqlalchemy_brooq.states import CLAIMABLE, LEASED, TERMINAL, UNSUCCESSFUL, JobState
from sqlalchemy_brooq.web import charts, formatting, graph, steps, timeline
from sqlalchemy_brooq.web.auth import current_attribution, current_auth, current_user, require_write
from sqlalchemy_brooq.web.backend import DAY_BUCKETS, MAX_BULK_JOBS, current_backend
from sqlalchemy_brooq.web.errors import SKIP_MESSAGES, DatabaseUnavailableError, TooManyJobsError, skip_reason
from sqlalchemy_brooq.web.forms import WAITING_LABELS, BulkForm, LimitsForm, Pagination, SearchForm
from sqlalchemy_brooq.web.schemas import ReplayJobRequest, ScheduleForm, ScheduleSearch, TopicParams, validate
from sqlalchemy_brooq.web.topics import TopicOrder, TopicRow, counted_jobs_url

PAGE_SIZE: Final = 50
TOPICS_PER_PAGE: Final = 25
_OVERVIEW_LIST_SIZE: Final = 8
# Selected by the "note" parameter after a redirect. flash() would need a session secret.
_MESSAGES: Final = SKIP_MESSAGES | {
    "canceled": "Job canceled. If it was processing, its handler is notified at its next check.",
    "enqueued": "Job enqueued. The schedule's next tick is unchanged.",
    "finished": "The job had already finished.",
    "replayed": "Job replayed. This is the new job.",
    "already-replayed": "The job was already replayed. This is the existing replay.",
    "sent": "Message sent.",
    "expedited": "The job was made ready. Pauses and limits still apply.",
}
_TOPIC_MESSAGES: Final = {
    "pause": "Topic paused. Jobs that are processing continue.",
    "resume": "Topic resumed.",
    "limited": "Override saved. Workers obey it within two seconds.",
    "cleared": "Override cleared. The limits in the code apply again.",
}
_CHART_BUCKETS: Final = {"hour": (timedelta(hours=1), 60), "day": DAY_BUCKETS}
_LIST_INTERVAL: Final = timedelta(seconds=5)
_WORKFLOW_JOBS_PER_SECOND: Final = 100
"""The page of a job in a large workflow waits one second per this many jobs between refreshes: 10 s for 1,000."""

_GetContext = Callable[..., dict[str, Any]]

views: Final = Blueprint("views", __name__)


@views.record_once
def _configure_templates(state: BlueprintSetupState) -> None:
    environment = state.app.jinja_env
    environment.trim_blocks = environment.lstrip_blocks = True
    environment.filters.update(formatting.FILTERS)
    environment.tests["timeout"] = lambda value: isinstance(value, QueryTimeout)
    environment.tests["masked"] = lambda value: value == HIDDEN
    environment.tests["valid_topic"] = _is_valid_topic
    environment.globals.update(
        BacklogChart=charts.BacklogChart,
        Chart=charts.Chart,
        DurationChart=charts.DurationChart,
        Sparkline=charts.Sparkline,
        advise_on_fault=advise_on_fault,
        describe_fault=describe_fault,
        counted_jobs_url=counted_jobs_url,
        now=lambda: datetime.now(UTC),
        timedelta=timedelta,
        version=__version__,
        states=list(JobState),
        active_states=CLAIMABLE | LEASED,
        terminal_states=TERMINAL,
        bar_width=timeline.BAR_WIDTH,
        line_height=graph.LINE_HEIGHT,
        max_bulk_jobs=MAX_BULK_JOBS,
        max_reason_length=MAX_REASON_LENGTH,
        max_due_count=stats.MAX_DUE_COUNT,
        max_failures=stats.MAX_FAILURES,
        max_failure_groups=stats.MAX_FAILURE_GROUPS,
        topics_per_page=TOPICS_PER_PAGE,
        too_large=TOO_LARGE,
        recent_minutes=backlog.RECENT_MINUTES,
        waiting_labels=WAITING_LABELS,
    )


def _live_section(name: str, rule: str) -> Callable[[_GetContext], _GetContext]:
    """Serve ``partials/NAME.html`` as the endpoint ``NAME_partial``. The decorated function returns its context."""

    def register(get_context: _GetContext) -> _GetContext:
        @views.get(rule, endpoint=f"{name}_partial")
        def render(**arguments: object) -> ResponseReturnValue:
            # The header lets live.js distinguish a partial from a redirect to the sign-in page.
            return render_template(f"partials/{name}.html", **get_context(**arguments)), {"Brooq-Part": name}

        return get_context

    return register


@views.get("/")
def overview() -> str:
    """Show the warnings, statistics, charts, failures and running jobs."""
    context = _with_failures(None, lambda: _summary_context() | _running_context())
    return render_template("overview.html", **context)


@views.post("/topics/<any(pause, resume):action>")
def change_topic(action: str) -> ResponseReturnValue:
    """Pause or resume a topic, and return to its page or to the same page of topics."""
    topic = request.form.get("topic", "")
    current_backend().set_paused(topic, current_user(), paused=action == "pause", attribution=_read_attribution())
    if request.args.get("back") == "topic":
        return redirect(url_for(".topic", name=topic, note=action), HTTPStatus.SEE_OTHER)
    page, order = request.args.get("page", type=int), TopicOrder.parse(request.args)
    return redirect(url_for(".overview", page=page, sort=order.param), HTTPStatus.SEE_OTHER)


@views.get("/topic")
def topic() -> str:
    """Show a topic: its counts, limits, failures and durations, and why its jobs are waiting."""
    return _render_topic()


@views.post("/topic/limits")
def limit_topic() -> ResponseReturnValue:
    """Replace or clear the override of a topic's limits."""
    name, form = _read_topic(), LimitsForm.parse(request.form)
    try:
        limits = form.to_limits()
        current_backend().set_limits(name, current_user(), limits, _read_attribution())
    except (InvalidQuery, InvalidJob) as error:
        return _render_topic(form, str(error)), HTTPStatus.UNPROCESSABLE_ENTITY
    note = "limited" if any(limits.values()) else "cleared"
    return redirect(url_for(".topic", name=name, note=note), HTTPStatus.SEE_OTHER)


@views.get("/workers")
def workers() -> str:
    """Show the live workers."""
    return render_template("workers.html", **_workers_context())


@views.get("/jobs")
def jobs() -> ResponseReturnValue:
    """Search for jobs. A search for just the full or short ID of one job redirects to it."""
    form = SearchForm.parse(request.args)
    if form.params.keys() in ({"q"}, {"key"}):
        with suppress(QueryTimeout):
            if job_id := current_backend().resolve_id(form.q or form.key):
                return redirect(url_for(".job", job_id=job_id))
    try:
        return render_template("jobs.html", **_list_context(), **_topic_names_context(form.q))
    except InvalidQuery as error:
        return render_template("jobs.html", form=form, error=str(error)), HTTPStatus.UNPROCESSABLE_ENTITY


@views.get("/jobs/bulk")
def bulk_confirm() -> str:
    """Ask for confirmation of a bulk action."""
    require_write()
    return _render_confirmation(BulkForm.parse(request.args))


@views.post("/jobs/bulk")
def bulk_apply() -> ResponseReturnValue:
    """Apply a bulk action, or ask again if more jobs match than were confirmed."""
    form = BulkForm.parse(request.form)
    if form.everything and form.expected is None:
        raise InvalidQuery("expected: Field required")
    selection = form.to_query() if form.everything else form.ids
    mode = _to_replay_mode(restart=form.restart, retry_steps=form.retry_steps)
    try:
        counts = current_backend().apply(
            form.action, selection, current_user(), form.expected, _read_attribution(), mode=mode
        )
    except TooManyJobsError as error:
        return _render_confirmation(form, str(error)), HTTPStatus.CONFLICT
    return render_template("bulk_result.html", form=form, counts=counts)


@views.get("/jobs/<uuid:job_id>")
def job(job_id: UUID) -> str:
    """Show a job."""
    return render_template("job.html", message=_MESSAGES.get(request.args.get("note", "")), **_job_context(job_id))


@views.get("/jobs/<uuid:job_id>/cancel")
def confirm_cancel(job_id: UUID) -> ResponseReturnValue:
    """Ask before canceling a job."""
    require_write()
    details = current_backend().get_job(job_id, for_page=True)
    if details.state in TERMINAL:
        return _redirect_to_job(job_id, "finished")
    return render_template("job_confirm.html", action="cancel", job=details)


@views.post("/jobs/<uuid:job_id>/cancel")
def cancel(job_id: UUID) -> ResponseReturnValue:
    """Cancel a job."""
    changes = current_backend().apply_to_job("cancel", job_id, current_user(), _read_attribution())
    return _redirect_to_job(job_id, "canceled" if changes.changed else skip_reason("cancel", changes) or "finished")


@views.post("/jobs/<uuid:job_id>/run")
def run_now(job_id: UUID) -> ResponseReturnValue:
    """Make a scheduled or failed job ready."""
    changes = current_backend().apply_to_job("retry", job_id, current_user())
    return _redirect_to_job(job_id, skip_reason("retry", changes) or "expedited")


@views.post("/jobs/<uuid:job_id>/replay")
def replay(job_id: UUID) -> ResponseReturnValue:
    """Replay a job and redirect to the new one. Ask first if it has succeeded, or to retry its failed steps."""
    retry_steps = bool(request.form.get("retry_steps"))
    mode = _to_replay_mode(restart=bool(request.form.get("restart")), retry_steps=retry_steps)
    if not request.form.get("confirmed"):
        details = current_backend().get_job(job_id, for_page=True)
        if (retry_steps or details.state is JobState.DONE) and not details.replayed_by:
            return render_template("job_confirm.html", action="replay", job=details, retry_steps=retry_steps)
    changes = current_backend().apply_to_job("replay", job_id, current_user(), _read_attribution(), mode=mode)
    if new_job := changes.replays.get(str(job_id)):
        return _redirect_to_job(new_job.id, "replayed" if new_job.created else "already-replayed")
    return _redirect_to_job(job_id, skip_reason("replay", changes))


@views.post("/jobs/<uuid:job_id>/send")
def send_message(job_id: UUID) -> ResponseReturnValue:
    """Send a message to a job. If that fails, say why and show the form again."""
    name, value = request.form.get("name", ""), request.form.get("value", "")

    def show_again(error: object) -> str:
        return render_template("job_send.html", job_id=job_id, name=name, value=value, error=str(error))

    try:
        delivery = current_backend().send_message(job_id, name, parse_value(value), current_user())
    except (InvalidJob, InvalidQuery) as error:
        return show_again(error), HTTPStatus.UNPROCESSABLE_ENTITY
    except DatabaseUnavailableError as error:
        return show_again(error), HTTPStatus.SERVICE_UNAVAILABLE
    if delivery.refusal:
        return show_again(delivery.refusal), HTTPStatus.CONFLICT
    return _redirect_to_job(delivery.job_id, "sent")


@views.get("/schedules")
def schedules() -> str:
    """List the schedules."""
    return render_template("schedules.html", **_schedules_context())


@views.get("/schedules/run")
def confirm_run() -> str:
    """Ask before enqueuing a job of a schedule."""
    require_write()
    form = validate(ScheduleForm, {"name": request.args.get("name", ""), "action": "run"})
    return render_template("schedule_confirm.html", name=form.name, params=_schedule_params())


@views.post("/schedules")
def change_schedule() -> ResponseReturnValue:
    """Pause or resume a schedule, or run it and redirect to the job."""
    form = validate(ScheduleForm, request.form.to_dict())
    if job_id := current_backend().change_schedule(form.action, form.name, current_user()).job_id:
        return _redirect_to_job(job_id, "enqueued")
    return redirect(url_for(".schedules", **_schedule_params()), HTTPStatus.SEE_OTHER)


@views.get("/retention")
def retention() -> str:
    """Show the retention periods and the number of jobs due for deletion."""
    return render_template("retention.html", **_retention_context())


@views.route("/login", methods=["GET", "POST"])
def login() -> ResponseReturnValue:
    """Show or process the sign-in form."""
    path = request.values.get("next", "")
    is_local_path = path.startswith("/") and not path.startswith(("//", "/\\")) and path.isprintable()
    target = request.root_path + path if is_local_path else url_for(".overview")
    if request.method != "POST":
        return redirect(target) if g.grant else render_template("login.html", next=path, failed=False)
    response = redirect(target, HTTPStatus.SEE_OTHER)
    if current_auth().log_in(request.form.get("token", ""), response):
        return response
    return render_template("login.html", next=path, failed=True), HTTPStatus.UNAUTHORIZED


@views.post("/logout")
def logout() -> ResponseReturnValue:
    """Sign out."""
    response = redirect(url_for(".login"), HTTPStatus.SEE_OTHER)
    current_auth().log_out(response)
    return response


@_live_section("summary", "/parts/summary")
def _summary_context() -> dict[str, Any]:
    backend, order = current_backend(), TopicOrder.parse(request.args)
    return {
        **_backlog_context(backend.list_topics),  # first, because it need not wait for the scan for dead jobs
        "topics": _catch_timeout(lambda: order.sort(map(TopicRow, backend.list_topics()))),
        "order": order,
        "requested_page": request.args.get("page", type=int),
        "invalid_schedules": _catch_timeout(backend.list_invalid_schedules),
        **_activity_context(),
        "topic": None,
    }


@_live_section("topic", "/parts/topic")
def _topic_context() -> dict[str, Any]:
    backend, name = current_backend(), _read_topic()
    status = _catch_timeout(backend.get_topic_status, name)
    members = tuple(status.limits.members) if isinstance(status, TopicStatus) else ()
    return {
        "topic": name,
        "is_limit": isinstance(status, TopicStatus) and status.is_limit,
        "members": _catch_timeout(lambda: list(map(TopicRow, backend.list_topics(members)))) if members else [],
        "row": _catch_timeout(lambda: TopicRow(backend.count_topic(name))),
        "status": status,
        "ready_keys": _catch_timeout(backend.get_ready_keys, name),
        **_backlog_context(lambda: [backend.count_topic(name)]),
    }


@_live_section("durations", "/parts/durations")
def _durations_context() -> dict[str, Any]:
    name, query = _read_topic(), current_backend().get_durations
    periods = {f"{period}_durations": _catch_timeout(query, *size, name) for period, size in _CHART_BUCKETS.items()}
    return {"topic": name, **periods}


@_live_section("activity", "/parts/activity")
def _activity_context() -> dict[str, Any]:
    backend = current_backend()
    return {
        "topic": _read_optional_topic(),
        "last_hour": _catch_timeout(lambda: backend.get_traffic().throughput),
        "last_day": _catch_timeout(backend.get_throughput, *DAY_BUCKETS),
    }


@_live_section("running", "/parts/running")
def _running_context() -> dict[str, Any]:
    running_jobs = _catch_timeout(current_backend().list_running, _OVERVIEW_LIST_SIZE + 1)
    return {"running_jobs": running_jobs, "limit": _OVERVIEW_LIST_SIZE}


@_live_section("failures", "/parts/failures")
def _failures_context() -> dict[str, Any]:
    name = _read_optional_topic()
    return {"topic": name, "failures": _catch_timeout(current_backend().list_failures, name)}


@_live_section("retention", "/retention/part")
def _retention_context() -> dict[str, Any]:
    return {"retention": _catch_timeout(current_backend().get_retention)}


@_live_section("workers", "/workers/part")
def _workers_context() -> dict[str, Any]:
    backend = current_backend()
    return {"workers": _catch_timeout(backend.list_workers), "stalls": _catch_timeout(backend.find_stalls)}


@_live_section("tabs", "/jobs/tabs")
def _tabs_context(page: object = None) -> dict[str, Any]:
    backend, form = current_backend(), SearchForm.parse(request.args)
    query, max_age = form.to_query(), backend.get_max_age()
    counts: object
    if isinstance(page, QueryTimeout):
        counts = page
    elif (
        isinstance(page, JobPage) and query.is_expensive and not (query.states or page.next or "after" in request.args)
    ):
        # The page has all matches, so a slow search need not run twice.
        found = Counter(job.state for job in page.jobs)
        counts = {state: found[state] for state in JobState if state in query.possible_states}
    elif query.search and max_age.day > _LIST_INTERVAL:
        counts = QueryTimeout("the search would take twice as long")
    else:
        counts = _catch_timeout(backend.count_states, query)
    return {
        "form": form,
        "max_age": max_age,
        "state_counts": counts,
        "are_tabs_live": not query.is_expensive and max_age.day <= _LIST_INTERVAL,
    }


@_live_section("results", "/jobs/part")
def _results_context() -> dict[str, Any]:
    form, pagination = SearchForm.parse(request.args), Pagination.parse(request.args)
    search, include = form.to_search(), ("key", "error", "payload")
    query = search.to_query()
    page = _catch_timeout(current_backend().list_jobs, query, pagination.cursor, PAGE_SIZE, include, search.order)
    return {
        "form": form,
        "query": query,
        "pagination": pagination,
        "page": page,
        "page_size": PAGE_SIZE,
        "is_live": _may_refresh(query),
    }


@_live_section("job", "/jobs/<uuid:job_id>/part")
def _job_context(job_id: UUID) -> dict[str, Any]:
    details = current_backend().get_job(job_id, for_page=True)
    max_attempts = current_app.extensions["brooq.max_attempts"](details.topic)
    return {
        "job": details,
        "attempts": timeline.describe_attempts(details, max_attempts),
        "events": timeline.iter_events(details, max_attempts),
        "segments": timeline.build_segments(details),
        "can_retry_steps": details.state in UNSUCCESSFUL and bool(details.steps) and _can_retry_steps([job_id]),
        "step_entries": steps.build_entries(details),
        **_workflow_context(details),
    }


@_live_section("schedules", "/schedules/part")
def _schedules_context() -> dict[str, Any]:
    search = validate(ScheduleSearch, _schedule_params())
    return {"params": _schedule_params(), "page": _catch_timeout(current_backend().list_schedules, search)}


def _with_failures(topic: str | None, get_context: _GetContext) -> dict[str, Any]:
    """Return the template context from *get_context*, plus the groups of recent failures.

    Grouping the failures is the slowest query of a page, so it runs in a second thread.
    """
    backend = current_backend()
    if not isinstance(backend.engine.pool, QueuePool):  # the pools of tests give all threads the same connection
        return get_context() | {"failures": _catch_timeout(backend.list_failures, topic)}
    with ThreadPoolExecutor(1, "brooq-web-failures") as executor:
        # The application's listeners on the engine may need the context of the request.
        failures = executor.submit(copy_context().run, _catch_timeout, backend.list_failures, topic)
        return get_context() | {"failures": failures.result()}


def _backlog_context(count_topics: Callable[[], list[stats.TopicOverview]]) -> dict[str, Any]:
    backend = current_backend()
    stalls = _catch_timeout(backend.find_stalls)

    def forecast() -> backlog.BacklogForecast:
        traffic, topics = backend.get_traffic(), count_topics()
        if not isinstance(stalls, Stalls):
            return backlog.BacklogForecast(traffic, topics)
        unclaimed = {each.topic for each in topics if each.ready and stalls.is_unclaimed(each.topic)}
        blocked = {*stalls.occupying, *(key.topic for key in stalls.blocked_keys)}
        return backlog.BacklogForecast(traffic, topics, unclaimed, blocked)

    return {"stalls": stalls, "backlog": _catch_timeout(forecast), "max_age": backend.get_max_age()}


def _workflow_context(details: JobDetails) -> dict[str, Any]:
    """Return the graph of a job's workflow, if it has one, and the seconds between refreshes of its page."""
    has_relatives = details.parents.jobs or details.children.jobs or details.replays or details.replayed_by
    workflow = _catch_timeout(current_backend().get_workflow, details.id) if has_relatives else None
    interval = 15 if details.state in TERMINAL else 2
    if isinstance(workflow, QueryTimeout):
        return {"workflow": workflow, "interval": 60}
    if not isinstance(workflow, Workflow) or len(workflow.jobs) <= 1:
        return {"workflow": None, "interval": interval}
    return {
        "workflow": workflow,
        "graph": graph.Graph(workflow, details.id),
        "blocker": workflow.find_blocker(details.id),
        "interval": max(interval, len(workflow.jobs) // _WORKFLOW_JOBS_PER_SECOND),
    }


def _list_context() -> dict[str, Any]:
    context = _results_context()
    return context | _tabs_context(context["page"]) | {"group_error": _sample_error(context["page"])}


def _may_refresh(query: JobQuery) -> bool:
    """Return whether the job list for *query* is cheap enough to refresh automatically.

    A filtered list may have to read all waiting or recent jobs, so it is only refreshed while those are few.
    """
    if query.is_expensive:
        return False
    return query == JobQuery() or current_backend().get_max_age().day <= _LIST_INTERVAL


def _sample_error(page: object) -> str | None:
    """Return the error of the first job on *page*, as a label for the ``error_group`` filter, which is a hash."""
    return page.jobs[0].last_error if isinstance(page, JobPage) and page.jobs else None


def _topic_names_context(search: str) -> dict[str, Any]:
    """Return the known topics, and those whose name contains *search*, shortest first."""
    try:
        names = current_backend().list_topic_names()
    except QueryTimeout:
        names = []
    matches = [name for name in names if search and search.lower() in name.lower()]
    return {"topic_names": names, "matching_topics": sorted(matches, key=len)}


def _render_topic(form: LimitsForm | None = None, error: str | None = None) -> str:
    context = _with_failures(_read_topic(), lambda: _durations_context() | _topic_context() | _activity_context())
    if form is None and isinstance(status := context["status"], TopicStatus):
        form = LimitsForm.from_override(status.limits.override)
    message = _TOPIC_MESSAGES.get(request.args.get("note", ""))
    return render_template("topic.html", form=form, error=error, message=message, **context)


def _read_topic() -> str:
    return validate(TopicParams, {"name": request.args.get("name", "")}).name


def _read_optional_topic() -> str | None:
    return _read_topic() if "name" in request.args else None


def _is_valid_topic(name: str) -> bool:
    """Return whether *name* can be paused and limited. Plain SQL can give a job any topic."""
    with suppress(InvalidJob):
        return bool(validate_topic(name))
    return False


def _schedule_params() -> dict[str, Any]:
    return {name: value for name in ("prefix", "after") if (value := request.args.get(name))}


def _catch_timeout(query: Callable[..., object], *args: object) -> object:
    """Return the result or the `QueryTimeout`, so that one slow query does not fail the whole page."""
    try:
        return query(*args)
    except QueryTimeout as error:
        return error


def _render_confirmation(form: BulkForm, error: str | None = None) -> str:
    query = form.to_query() if form.everything else None
    matches = None if query is None else _catch_timeout(current_backend().count_jobs, query)
    hooks: object = matches.hooks if form.action == "cancel" and isinstance(matches, MatchCounts) else 0
    if form.action == "cancel" and form.ids and not form.everything:
        hooks = _catch_timeout(current_backend().count_hooks, form.ids)
    page = _catch_timeout(current_backend().list_jobs, query, None, 1) if query and form.error_group else None
    context = {"query": query, "matches": matches, "hooks": hooks, "group_error": _sample_error(page)}
    if form.action == "replay":
        context["choices"] = _catch_timeout(current_backend().get_replay_choices, query or form.ids)
    return render_template("bulk_confirm.html", form=form, error=error, **context)


def _can_retry_steps(selection: list[UUID]) -> bool:
    choices = _catch_timeout(current_backend().get_replay_choices, selection)
    return isinstance(choices, ReplayChoices) and choices.can_retry_steps


def _to_replay_mode(**flags: bool) -> ReplayMode:
    return validate(ReplayJobRequest, flags).mode


def _read_attribution() -> Attribution:
    return current_attribution(request.form.get("reason", "").strip())


def _redirect_to_job(job_id: UUID, note: str | None) -> ResponseReturnValue:
    return redirect(url_for(".job", job_id=job_id, note=note), HTTPStatus.SEE_OTHER)
