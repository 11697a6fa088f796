"""Request and response models, which also define the OpenAPI schemas. Responses reuse the dataclasses of `admin`."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any, Final, Literal, Self, TypeAlias, TypeVar
from uuid import UUID

import pydantic
from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, PlainValidator, WithJsonSchema

from sqlalchemy_brooq.admin.bulk import BulkResult
from sqlalchemy_brooq.admin.details import Reason
from sqlalchemy_brooq.admin.jobs import InvalidQuery, JobQuery, JobView
from sqlalchemy_brooq.admin.limits import TopicLimits
from sqlalchemy_brooq.admin.stats import FailureGroup, LeaseHolder, LiveWorker, TopicOverview
from sqlalchemy_brooq.admin.topics import ReadyKeys, TopicHolds
from sqlalchemy_brooq.config.fields import MAX_INTEGER, parse_rate
from sqlalchemy_brooq.db.sql.jobs import Order, Waiting
from sqlalchemy_brooq.models import UNSTORABLE_CHARACTER
from sqlalchemy_brooq.models.attribution import MAX_REASON_LENGTH
from sqlalchemy_brooq.producer.replays import ReplayMode
from sqlalchemy_brooq.states import MAX_NAME_LENGTH, JobState
from sqlalchemy_brooq.util.durations import MAX_DURATION, parse_bounded_duration

_ModelT = TypeVar("_ModelT", bound=BaseModel)

_MAX_REPORTED_ERRORS: Final = 5
# Replacements for pydantic messages that quote the input or use Python terms.
_MESSAGES: Final = {
    "extra_forbidden": "Unknown field",
    "model_type": "Input should be an object",
    "uuid_parsing": "Input should be a valid UUID",
}
_DURATION_SCHEMA: Final = {"type": "string", "pattern": "^[1-9][0-9]{0,3}[dhms]$"}
_RATE_SCHEMA: Final = {"type": "string", "pattern": "^[1-9][0-9]{0,8}/([1-9][0-9]{0,3})?[dhms]$"}
_TIMESTAMP_SCHEMA: Final = {"type": "string", "format": "date-time"}


def validate(model: type[_ModelT], data: object) -> _ModelT:
    """Validate request *data*.

    Raises:
        InvalidQuery: The data is invalid. The message names the fields, but not their values, which may be secret.
    """
    try:
        return model.model_validate(data)
    except pydantic.ValidationError as error:
        messages = []
        for detail in error.errors()[:_MAX_REPORTED_ERRORS]:
            field = ".".join(map(str, detail["loc"]))
            message = _MESSAGES.get(detail["type"], detail["msg"]).removeprefix("Value error, ")
            messages.append(f"{field:.80}: {message}" if field else message)
        raise InvalidQuery("; ".join(messages)) from None


def _validate_string(value: str) -> str:
    if UNSTORABLE_CHARACTER.search(value):
        raise ValueError("Input should be valid unicode without NUL characters")
    return value


def _parse_duration(value: object) -> timedelta:
    with suppress(ValueError):
        if isinstance(value, str):
            return parse_bounded_duration(value)
    raise ValueError(f"Input should be a duration such as 1h30m, at most {MAX_DURATION.days}d")


def _parse_time_bound(value: object) -> datetime | timedelta:
    with suppress(ValueError):
        return _parse_duration(value)
    with suppress(ValueError, OverflowError):
        if isinstance(value, str) and (timestamp := datetime.fromisoformat(value)).tzinfo:
            return timestamp.astimezone(UTC)
    raise ValueError(
        "Input should be a timestamp with a time zone, such as 2026-12-01T08:30:00Z (encode + as %2B in URLs),"
        f" or an age such as 1h30m, at most {MAX_DURATION.days}d"
    )


def _validate_rate(value: object) -> object:
    with suppress(ValueError):
        parse_rate(value)
        return value
    raise ValueError("Input should be a count per period, such as 100/s, 12/m or 5/10s")


def _normalize_integer(value: object) -> object:
    return int(value) if isinstance(value, float) and value.is_integer() else value  # in JSON, 2.0 is an integer


_String = Annotated[str, AfterValidator(_validate_string), WithJsonSchema({"type": "string", "pattern": r"^[^\x00]*$"})]
_Name = Annotated[
    str,
    Field(min_length=1),
    AfterValidator(_validate_string),
    WithJsonSchema({"type": "string", "pattern": r"^[^\x00]+$"}),
]
_Reason = Annotated[
    str,
    Field(max_length=MAX_REASON_LENGTH),
    AfterValidator(_validate_string),
    WithJsonSchema({"type": "string", "pattern": r"^[^\x00]*$", "maxLength": MAX_REASON_LENGTH}),
]
_PayloadPath = Annotated[str, AfterValidator(_validate_string)]
_Count = Annotated[int, Field(strict=True, ge=0), BeforeValidator(_normalize_integer)]
_Concurrency = Annotated[int, Field(strict=True, ge=1, le=MAX_INTEGER), BeforeValidator(_normalize_integer)]
_Rate = Annotated[str, PlainValidator(_validate_rate), WithJsonSchema(_RATE_SCHEMA)]
_Duration = Annotated[timedelta, PlainValidator(_parse_duration), WithJsonSchema(_DURATION_SCHEMA)]
_TimeBound = Annotated[
    datetime | timedelta,
    PlainValidator(_parse_time_bound),
    WithJsonSchema({"anyOf": [_TIMESTAMP_SCHEMA, _DURATION_SCHEMA]}),
]
ScheduleAction: TypeAlias = Literal["pause", "resume", "run"]


# Requests


class RequestModel(BaseModel):
    """Base class of query strings and bodies.

    Unknown fields, nulls and empty selections are rejected: ignoring them would widen the filter of a bulk action.
    """

    model_config = ConfigDict(extra="forbid")

    @pydantic.field_validator("*", mode="before")
    @classmethod
    def _reject_null(cls, value: object) -> object:
        if value is None:
            raise ValueError("Input should not be null")
        return value


class _JobFilter(RequestModel):
    topics: list[_Name] = Field([], min_length=1, description="Only jobs with one of these topics. Omit it for all.")
    states: list[Any] = []
    waiting: Waiting | None = Field(
        None, description="Only jobs that are ready, scheduled, blocked or wait for a message."
    )
    key: _Name | None = Field(None, description="Only jobs that hold this idempotency or unique key.")
    concurrency_key: _Name | None = Field(None, description="Only jobs with this concurrency key.")
    error_type: _Name | None = Field(None, description="Only jobs whose last error has this exception type.")
    error: _Name | None = Field(None, description="Only jobs whose last error contains this text. Case matters.")
    error_group: _Name | None = Field(None, description="Only jobs of this group from the list of failures.")
    since: _TimeBound | None = Field(None, description="Only jobs last changed since this timestamp or age.")
    until: _TimeBound | None = Field(None, description="Only jobs last changed before this timestamp or age.")
    created_since: _TimeBound | None = Field(None, description="Only jobs enqueued since this timestamp or age.")
    created_until: _TimeBound | None = Field(None, description="Only jobs enqueued before this timestamp or age.")
    payload: dict[_PayloadPath, _String] = Field(
        {},
        description="Only jobs with these payload values, by dotted path. 42 matches both the number and the string.",
        json_schema_extra={"propertyNames": {"pattern": "^[a-z_]+([.][a-z_]+)*$"}},
    )

    def to_query(self) -> JobQuery:
        return JobQuery(
            topics=tuple(self.topics),
            states=frozenset(map(JobState, self.states)),
            waiting=self.waiting,
            key=self.key,
            concurrency_key=self.concurrency_key,
            error_type=self.error_type,
            error=self.error,
            error_group=self.error_group,
            payload=tuple(self.payload.items()),
            **{name: value for name, value in self if name.endswith(("since", "until"))},
        )


class _FinishedJobFilter(_JobFilter):
    ended_since: _TimeBound | None = Field(None, description="Only jobs finished since this timestamp or age.")
    ended_until: _TimeBound | None = Field(None, description="Only jobs finished before this timestamp or age.")


class JobSearch(_FinishedJobFilter):
    """The parameters of a job search, from the API or the dashboard's form."""

    topics: list[_Name] = Field([], alias="topic", description="Only jobs with one of these topics.")
    states: list[JobState] = Field([], alias="state", description="Only jobs in one of these states.")
    q: _Name | None = Field(None, description="Only jobs with this ID, short ID, key, payload value or error text.")
    any_time: bool = Field(default=False, description="Search finished jobs of any age, not only of the last day.")
    hide_replayed: bool = Field(default=False, description="Leave out the jobs that have been replayed.")
    order: Order = Field("newest", description="Which jobs come first.")
    include: list[Literal["key", "error", "payload", "result"]] = Field([], description="Additional fields to return.")
    limit: int = Field(50, ge=1, le=500, description="The page size.")
    after: _Name | None = Field(None, description="The `next` cursor of the previous page.")

    def to_query(self) -> JobQuery:
        """Return the query, or raise `InvalidQuery`."""
        return replace(super().to_query(), search=self.q, any_time=self.any_time, hide_replayed=self.hide_replayed)


class CancelFilter(_JobFilter):
    """Selects unfinished jobs."""

    states: list[Literal["pending", "processing", "failed"]] = Field(["pending", "processing", "failed"], min_length=1)


class ReplayFilter(_FinishedJobFilter):
    """Selects finished jobs."""

    states: list[Literal["done", "dead", "canceled"]] = Field(min_length=1)


class RetryFilter(_JobFilter):
    """Selects waiting jobs."""

    states: list[Literal["pending", "failed"]] = Field(["failed"], min_length=1)


class ReasonRequest(RequestModel):
    """The reason for a change, which is stored with the name of the signed-in user."""

    reason: _Reason = ""


class LimitsRequest(ReasonRequest):
    """The new override of a topic. An omitted limit is the one in the code. Without any, the override is removed."""

    rate_limit: _Rate | None = Field(None, description="How fast all workers together may claim, such as 5/s.")
    global_concurrency: _Concurrency | None = Field(None, description="How many jobs may run across all workers.")


# The rules of the validators below, as JSON Schema for the OpenAPI document.
_IDS_OR_FILTER: dict[str, Any] = {
    "oneOf": [
        {"required": ["ids"], "properties": {"filter": False, "dry_run": False, "expected": False}},
        {
            "required": ["filter", "dry_run"],
            "properties": {"dry_run": {"const": True}, "ids": False, "expected": False},
        },
        {"required": ["filter", "expected"], "properties": {"dry_run": {"const": False}, "ids": False}},
    ]
}
_ONE_REPLAY_MODE: dict[str, Any] = {
    "anyOf": [{"properties": {"restart": {"const": False}}}, {"properties": {"retry_steps": {"const": False}}}]
}


class BulkRequest(RequestModel):
    """Selects jobs by ID or by filter. The matches of a filter must be counted with a dry run first."""

    model_config = ConfigDict(json_schema_extra=_IDS_OR_FILTER)

    ids: list[UUID] = []
    filter: _JobFilter | None = None
    dry_run: bool = Field(default=False, strict=True, description="Only count the matching jobs.")
    expected: _Count | None = Field(None, description="The count returned by the dry run.")

    @pydantic.model_validator(mode="after")
    def _validate_selection(self) -> Self:
        if ("ids" in self.model_fields_set) == (self.filter is not None):
            raise ValueError("Specify exactly one of ids and filter")
        if self.filter is None and self.model_fields_set & {"dry_run", "expected"}:
            raise ValueError("dry_run and expected require a filter")
        if self.filter is not None and self.dry_run == (self.expected is not None):
            raise ValueError("A filter requires either dry_run (to count the jobs) or expected (to change them)")
        return self


class CancelRequest(BulkRequest, ReasonRequest):
    """The jobs to cancel."""

    filter: CancelFilter | None = None


class ReplayJobRequest(ReasonRequest):
    """How to replay a job."""

    model_config = ConfigDict(json_schema_extra=_ONE_REPLAY_MODE)

    restart: bool = Field(
        default=False, strict=True, description="Start over instead of continuing after the last step."
    )
    retry_steps: bool = Field(
        default=False,
        strict=True,
        description="Keep the results, and repeat every failed step. Compensations are not undone.",
    )

    @property
    def mode(self) -> ReplayMode:
        """What the replay does with the steps."""
        return ReplayMode.from_flags(restart=self.restart, retry_steps=self.retry_steps)

    @pydantic.model_validator(mode="after")
    def _check_mode(self) -> Self:
        _ = self.mode  # raises if the options contradict each other
        return self


class ReplayRequest(BulkRequest, ReplayJobRequest):
    """The jobs to replay."""

    model_config = ConfigDict(json_schema_extra=_IDS_OR_FILTER | _ONE_REPLAY_MODE)

    filter: ReplayFilter | None = None


class RetryRequest(BulkRequest):
    """The jobs to make ready."""

    filter: RetryFilter | None = None


class MessageRequest(BaseModel):
    """A message for a job."""

    model_config = ConfigDict(extra="forbid")  # not a RequestModel, because the value may be null

    name: str = Field(max_length=MAX_NAME_LENGTH, pattern=r"^[^\x00]+$", description="The name that the job waits for.")
    value: Any = Field(None, description="Any JSON value.")


class ThroughputParams(RequestModel):
    """The range and resolution of a throughput query."""

    period: _Duration = Field(default_factory=lambda: timedelta(hours=1), description="The time range (default: 1h).")
    buckets: int = Field(60, ge=1, le=500, description="The number of intervals in the period.")
    topic: _Name | None = Field(None, description="Only this topic.")

    @pydantic.model_validator(mode="after")
    def _validate_bucket_width(self) -> Self:
        if self.period < timedelta(milliseconds=self.buckets):
            raise ValueError("period must be at least 1ms per bucket")
        return self


class DurationParams(ThroughputParams):
    """The topic, range and resolution of a query for percentiles."""

    topic: _Name = Field(description="The topic.")


class TopicParams(RequestModel):
    """Names a topic. It is not part of the path, where clients would change a name such as ``..``."""

    name: _Name = Field(description="The topic.")


class FailureParams(RequestModel):
    """The parameters of a list of failures."""

    topic: _Name | None = Field(None, description="Only this topic.")


class ScheduleSearch(RequestModel):
    """The parameters of a list of schedules."""

    prefix: _String = Field("", description="Only schedules whose name starts with this.")
    include: list[Literal["payload"]] = Field([], description="Additional fields to return.")
    limit: int = Field(50, ge=1, le=500, description="The page size.")
    after: _Name | None = Field(None, description="The `next` value of the previous page.")


class ScheduleForm(BaseModel):
    """An action on the dashboard's list of schedules."""

    name: _Name
    action: ScheduleAction


# Responses


class Problem(BaseModel):
    """An error in the format of RFC 9457."""

    type: str
    title: str
    status: int
    detail: str


class TopicList(BaseModel):
    """The topics that are paused or were active in the last 24 hours."""

    topics: list[TopicOverview]


class TopicDetails(BaseModel):
    """The counts, limits and holds of a topic."""

    counts: TopicOverview
    limits: TopicLimits
    holds: TopicHolds | None
    ready_keys: ReadyKeys | None = Field(description="Null if counting them timed out.")
    reasons: list[Reason] = Field(description="Everything that holds its jobs back now.")


class HolderList(BaseModel):
    """The busy workers."""

    holders: list[LeaseHolder]


class WorkerList(BaseModel):
    """The live workers."""

    workers: list[LiveWorker]


class FailureList(BaseModel):
    """The largest groups of recent failures."""

    failures: list[FailureGroup]


class PauseState(BaseModel):
    """The result of pausing or resuming a topic."""

    paused: bool
    changed: bool


class LimitsList(BaseModel):
    """The topics and Limits that have an override, or limits in the code of a live worker."""

    topics: list[TopicLimits]


class LimitsChange(BaseModel):
    """The result of replacing an override."""

    changed: bool
    limits: TopicLimits


class JobList(BaseModel):
    """A page of jobs."""

    jobs: list[JobView]
    next: str | None = Field(description="The cursor of the next page.")
    ended_since: str | None = Field(description="How far back finished jobs were searched.")


class SentMessage(BaseModel):
    """The result of sending a message."""

    job_id: UUID = Field(description="The job that got the message: the latest copy, if the job was replayed.")


class ScheduleChange(BaseModel):
    """The result of pausing, resuming or running a schedule."""

    changed: bool
    job_id: UUID | None = Field(description="The job that was enqueued, if any.")


@dataclass
class Replay:
    """The replay of a job. `created` is false if it already existed."""

    id: UUID
    created: bool


@dataclass(kw_only=True)
class Changes(BulkResult):
    """The result of canceling, replaying or retrying jobs.

    Jobs are skipped if they were `already` finished, replayed or ready, their state is `ineligible`, their payload was
    `cleared`, their replay would be a `duplicate` of an unfinished job with the same unique key, they are `suspended`
    (in a sleep, or waiting for a message or their parents), or another transaction had `locked` them.
    `replays` has the new jobs, by the IDs of the originals.
    `hooks` is the number of canceled jobs that start an `on_failure` hook.
    """

    replays: dict[str, Replay]


class DryRun(BaseModel):
    """The number of jobs that match a filter."""

    expected: int = Field(description="The value to send as `expected` in the actual request.")
    has_more: bool = Field(description="Whether more jobs match than one request may change.")
    states: dict[JobState, int]
    replayed: int = Field(description="Already replayed, and will be skipped.")
    hooks: int = Field(description="How many `on_failure` hooks a cancel would start.")
    ended_since: str | None = Field(description="How far back finished jobs were searched.")
