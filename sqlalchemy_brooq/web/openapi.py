"""The description of the API in OpenAPI 3.1. It is written by hand; a test compares it with the routes."""

from __future__ import annotations

from typing import Any, Final, TypeAlias

from sqlalchemy_brooq import __version__
from sqlalchemy_brooq.config import MAX_DURATION
from sqlalchemy_brooq.db.sql.jobs import PRIVATE_FIELDS
from sqlalchemy_brooq.db.sql.stats import FINISHED_STATES
from sqlalchemy_brooq.states import TERMINAL, JobState
from sqlalchemy_brooq.web.backend import MOST
from sqlalchemy_brooq.web.parsing import BUCKETS, LONGEST_PAGE, MOST_BUCKETS, PAGE

Schema: TypeAlias = dict[str, Any]

STATES: Final = [state.value for state in JobState]
CANCELABLES: Final = [state.value for state in JobState if state not in TERMINAL]
PROBLEM: Final = "application/problem+json"
JSON: Final = "application/json"


def document(prefix: str) -> dict[str, Any]:
    """Return the description of the API that is mounted under *prefix*."""
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "sqlalchemy-brooq",
            "version": __version__,
            "summary": "Inspect, cancel and replay background jobs.",
            "license": {"name": "MIT", "identifier": "MIT"},
        },
        "servers": [{"url": prefix or "/"}],
        "security": [{"bearer": []}],
        "paths": _PATHS,
        "components": {
            "securitySchemes": {"bearer": {"type": "http", "scheme": "bearer"}},
            "schemas": _SCHEMAS,
            "parameters": {"id": _parameter("id", "path", {"type": "string", "format": "uuid"}, "The job's id.")},
            "responses": _RESPONSES,
        },
    }


def _parameter(name: str, where: str, schema: Schema, text: str, **further: Any) -> dict[str, Any]:
    required = {"required": True} if where == "path" else {}
    return {"name": name, "in": where, **required, "description": text, "schema": schema, **further}


def _query(name: str, schema: Schema, text: str, **further: Any) -> dict[str, Any]:
    return _parameter(name, "query", schema, text, **further)


def _object(properties: dict[str, Schema], *, optional: tuple[str, ...] = (), **further: Any) -> Schema:
    required = [name for name in properties if name not in optional]
    return {"type": "object", "properties": properties, "required": required, "additionalProperties": False, **further}


def _array(items: Schema, **further: Any) -> Schema:
    return {"type": "array", "items": items, **further}


def _or_null(schema: Schema) -> Schema:
    return {"anyOf": [schema, {"type": "null"}]}


def _ref(name: str) -> Schema:
    return {"$ref": f"#/components/schemas/{name}"}


def _map(values: Schema) -> Schema:
    return {"type": "object", "additionalProperties": values}


def _by_end(values: Schema) -> Schema:
    return _object(dict.fromkeys(FINISHED_STATES, values))


def _operation(name: str, summary: str, answer: Schema, *codes: int, **further: Any) -> dict[str, Any]:
    """Return an operation that answers with *answer*, or with one of the error *codes*."""
    problems = {str(code): {"$ref": f"#/components/responses/{code}"} for code in (401, 403, *codes, 422, 503)}
    known = {"200": {"description": "Success.", "content": {JSON: {"schema": answer}}}}
    return {"operationId": name, "summary": summary, "responses": known | dict(sorted(problems.items())), **further}


def _body(which: str) -> dict[str, Any]:
    """Return a request body that selects jobs by their IDs, or by a filter after counting them."""
    ways = [
        _object({"ids": _array(_ID, maxItems=MOST)}),
        _object({"filter": _ref(which), "dry_run": {"const": True}}),
        _object({"filter": _ref(which), "expected": {**_COUNT, "maximum": MOST}}),
    ]
    return {"required": True, "content": {JSON: {"schema": {"oneOf": ways}}}}


_TEXT: Final[Schema] = {"type": "string"}
_COUNT: Final[Schema] = {"type": "integer", "minimum": 0}
_SECONDS: Final[Schema] = {"type": "number"}
_MOMENT: Final[Schema] = {"type": "string", "format": "date-time"}
_ID: Final[Schema] = {"type": "string", "format": "uuid"}
_STATE: Final[Schema] = {"type": "string", "enum": STATES}
_NAME: Final[Schema] = {"type": "string", "minLength": 1, "pattern": "^[^\\x00]*$"}
#: A moment with its time zone, or how long ago: see `parsing.since`.
_SINCE: Final[Schema] = {
    "type": "string",
    "description": f"A time such as 2026-12-01T08:30:00Z, or an age such as 1h30m, at most {MAX_DURATION.days}d.",
    "anyOf": [_MOMENT, {"pattern": "^[0-9]{1,4}[dhms]$"}],
}
_MOMENTS: Final = {
    "created_since": "Only jobs that were enqueued at this time or later.",
    "created_until": "Only jobs that were enqueued before this time.",
    "ended_since": "Only jobs that ended at this time or later.",
    "ended_until": "Only jobs that ended before this time.",
}
_CODES: Final = {
    400: "The body is not valid JSON.",
    401: "The token is missing or wrong.",
    403: "Your access does not allow this.",
    404: "There is no job with this id.",
    409: "The current state of the jobs does not allow this. Nothing was changed.",
    413: "The body is too large.",
    415: "The content type is not JSON.",
    422: "A value is invalid. The text names it and the reason.",
    503: "The database cannot be reached, or would take too long to answer.",
}
_RESPONSES: Final = {
    str(code): {"description": text, "content": {PROBLEM: {"schema": _ref("Problem")}}} for code, text in _CODES.items()
}

_FACTS: Final[dict[str, Schema]] = {
    "id": _ID,
    "topic": _TEXT,
    "priority": {"type": "integer"},
    "state": _STATE,
    "attempts": {"type": "integer"},
    "requeues": {"type": "integer"},
    "is_ready": {"type": "boolean", "description": "Whether a worker may claim the job now."},
    "created_at": _MOMENT,
    "available_at": _MOMENT,
    "claimed_at": _or_null(_MOMENT),
    "updated_at": _MOMENT,
    "waited_seconds": _or_null(_SECONDS),
    "ran_seconds": _or_null(_SECONDS),
    "locked_by": _or_null(_TEXT),
    "locked_until": _or_null(_MOMENT),
    "idempotency_key": _or_null(_TEXT),
    "last_error": _or_null(_TEXT),
    "payload": {"description": "Any JSON value. Hidden values are •••."},
    "result": {"description": "Any JSON value. Hidden values are •••."},
}
_FILTER: Final = {
    "topics": _array(_NAME),
    "states": _array(_STATE),
    "key": _NAME,
    **{name: {**_SINCE, "description": f"{text} {_SINCE['description']}"} for name, text in _MOMENTS.items()},
    "payload": {
        "type": "object",
        "description": "Paths into the payload, with dots, and the value at each path as text.",
        "propertyNames": {"pattern": "^[a-z_]+([.][a-z_]+)*$"},
        "additionalProperties": {"type": "string", "pattern": "^[^\\x00]*$"},
    },
}
_SCHEMAS: Final[dict[str, Schema]] = {
    "Problem": _object(
        {"type": _TEXT, "title": _TEXT, "status": {"type": "integer"}, "detail": _TEXT}, description="RFC 9457."
    ),
    "Topic": _object(
        {
            "topic": _TEXT,
            **{name: _or_null(_COUNT) for name in ("ready", "scheduled", "in_flight", "failed")},
            "oldest_ready_seconds": _or_null(_SECONDS),
            "last_hour": _or_null(_by_end(_COUNT)),
            "last_day": _or_null(_by_end(_COUNT)),
            "failure_share_last_hour": _or_null({"type": "number", "minimum": 0, "maximum": 1}),
            "failure_share_last_day": _or_null({"type": "number", "minimum": 0, "maximum": 1}),
        },
        description="The state of a topic. A count is null if it took too long.",
    ),
    "Series": _object({state: _array(_COUNT) for state in FINISHED_STATES}),
    "Holder": _object(
        {
            "worker": _TEXT,
            "leases": _COUNT,
            "oldest": _or_null(_MOMENT),
            "until": _MOMENT,
            "expired": _COUNT,
            "asked_at": _MOMENT,
        }
    ),
    "Job": _object(_FACTS, optional=tuple(PRIVATE_FIELDS.values())),
    "WholeJob": _object(
        {
            **_FACTS,
            "chained_by": _or_null(_TEXT),
            "replays": _or_null(_TEXT),
            "replayed_by": _or_null(_object({"id": _ID, "state": _STATE})),
        }
    ),
    "Cancelable": _object(
        {name: schema for name, schema in _FILTER.items() if not name.startswith("ended_")}
        | {"states": _array({"type": "string", "enum": CANCELABLES})},
        optional=tuple(_FILTER),
        description="Selects waiting and running jobs. All fields are optional.",
    ),
    "Replayable": _object(
        _FILTER | {"states": _array({"type": "string", "enum": FINISHED_STATES}, minItems=1)},
        optional=tuple(_FILTER.keys() - {"states"}),
        description="Selects finished jobs. Only the states are required.",
    ),
    "Count": _object(
        {
            "expected": {
                **_COUNT,
                "maximum": MOST,
                "description": "The number to send as `expected` with the actual request.",
            },
            "is_more": {
                "type": "boolean",
                "description": f"Whether more than {MOST} jobs match, which is too many for one request.",
            },
            "states": _map(_COUNT),
            "replayed": {**_COUNT, "description": "How many of these were replayed before, and can't be again."},
            "ended_since": {**_or_null(_TEXT), "description": "How far back finished jobs were searched."},
        }
    ),
    "Changes": _object(
        {
            "changed": {**_COUNT, "description": "Canceled or replayed by this request."},
            "already": {**_COUNT, "description": "Already ended, or already replayed before."},
            "unfit": {**_COUNT, "description": "Not changed, because their state did not match any more."},
            "held": {**_COUNT, "description": "Not changed, because other transactions had locked them all the time."},
            "missing": _array(_ID),
            "replays": _map(_object({"id": _ID, "created": {"type": "boolean"}})),
        }
    ),
}

_LIST: Final = [
    _query("topic", _array(_NAME), "Only jobs of these topics."),
    _query("state", _array(_STATE), "Only jobs in these states."),
    _query("key", _NAME, "Only jobs with this idempotency key."),
    *(_query(name, _SINCE, text) for name, text in _MOMENTS.items()),
    _query(
        "payload",
        {
            "type": "object",
            "patternProperties": {"^payload([.][a-z_]+)+$": {"type": "string", "pattern": "^[^\\x00]*$"}},
            "additionalProperties": False,
        },
        "Only jobs with this value in the payload, such as payload.customer.id=42. The number and the text both match.",
        style="form",
        explode=True,
    ),
    _query("include", _array({"type": "string", "enum": list(PRIVATE_FIELDS)}), "Additional fields to return."),
    _query(
        "limit",
        {"type": "integer", "minimum": 1, "maximum": LONGEST_PAGE, "default": PAGE},
        "The number of jobs on a page.",
    ),
    _query("after", _TEXT, "The value of `next` from the previous page."),
]
_ONE: Final = [{"$ref": "#/components/parameters/id"}]
_COUNTED: Final = {"anyOf": [_ref("Changes"), _ref("Count")]}
_SENT: Final = (400, 409, 413, 415)
_PATHS: Final[dict[str, Any]] = {
    "/api/openapi.json": {
        "get": _operation("describe", "Return the OpenAPI description.", {"type": "object"}),
    },
    "/api/topics": {
        "get": _operation("listTopics", "List topics and their counts.", _object({"topics": _array(_ref("Topic"))})),
    },
    "/api/throughput": {
        "get": _operation(
            "showThroughput",
            "Count finished jobs by topic and time.",
            _object({"width_seconds": _SECONDS, "moments": _array(_MOMENT), "topics": _map(_ref("Series"))}),
            parameters=[
                _query(
                    "period",
                    {"type": "string", "pattern": "^[1-9][0-9]{0,3}[dhms]$", "default": "1h"},
                    "The length of the period.",
                ),
                _query(
                    "buckets",
                    {"type": "integer", "minimum": 1, "maximum": MOST_BUCKETS, "default": BUCKETS},
                    "The number of parts of the period.",
                ),
                _query("topic", _NAME, "Only this topic."),
            ],
        ),
    },
    "/api/holders": {
        "get": _operation(
            "listHolders", "List workers that hold leases.", _object({"holders": _array(_ref("Holder"))})
        ),
    },
    "/api/retention": {
        "get": _operation(
            "showRetention",
            "Show how long jobs are kept and what will be deleted.",
            _object(
                {
                    "ttl_seconds": _or_null(_by_end(_SECONDS)),
                    "rows": _or_null(_by_end(_COUNT)),
                    "oldest_end": _or_null(_MOMENT),
                    "due": _or_null(_by_end(_or_null(_COUNT))),
                    "held_by": _array(_object({"table": _TEXT, "constraint": _TEXT})),
                }
            ),
        ),
    },
    "/api/jobs": {
        "get": _operation(
            "listJobs",
            "List jobs in pages, the latest first.",
            _object({"jobs": _array(_ref("Job")), "next": _or_null(_TEXT), "ended_since": _or_null(_TEXT)}),
            parameters=_LIST,
        ),
    },
    "/api/jobs/{id}": {
        "parameters": _ONE,
        "get": _operation("showJob", "Show one job.", _ref("WholeJob"), 404),
    },
    "/api/jobs/cancel": {
        "post": _operation("cancelJobs", "Cancel jobs.", _COUNTED, *_SENT, requestBody=_body("Cancelable")),
    },
    "/api/jobs/replay": {
        "post": _operation("replayJobs", "Replay finished jobs.", _COUNTED, *_SENT, requestBody=_body("Replayable")),
    },
    "/api/jobs/{id}/cancel": {
        "parameters": _ONE,
        "post": _operation("cancelJob", "Cancel one job.", _ref("Changes"), 404, 409),
    },
    "/api/jobs/{id}/replay": {
        "parameters": _ONE,
        "post": _operation("replayJob", "Replay one finished job.", _ref("Changes"), 404, 409),
    },
}
