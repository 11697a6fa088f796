"""The dashboard's search form, bulk action form and pagination."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple, Self
from uuid import UUID

from pydantic import BaseModel, Field, NonNegativeInt
from werkzeug.datastructures import MultiDict

from sqlalchemy_brooq.admin.bulk import Action
from sqlalchemy_brooq.admin.jobs import InvalidQuery, JobQuery
from sqlalchemy_brooq.admin.limits import Override
from sqlalchemy_brooq.states import CANCELABLE, CLAIMABLE, TERMINAL, JobState
from sqlalchemy_brooq.web.schemas import JobSearch, validate

ANY_TIME: Final = "all"
MAX_CURSORS: Final = 12
"""How many pages back the "Previous" link works."""
_CLOCK_PREFIXES: Final = {"changed": "", "created": "created_", "ended": "ended_"}
_CLOCK_LABELS: Final = {"created": "Enqueued", "ended": "Finished"}
WAITING_LABELS: Final = {
    "ready": "for a worker (ready)",
    "scheduled": "for its time (scheduled)",
    "blocked": "for its parents (blocked)",
    "message": "for a message",
}


class Chip(NamedTuple):
    """An active filter, with the query parameters of the search without it."""

    name: str
    label: str
    value: str
    params_without: dict[str, Any]


class SearchForm(BaseModel):
    """The search fields as entered, so that invalid input can be displayed again. `to_query` validates them."""

    q: str = ""
    topic: str = ""
    waiting: str = ""
    key: str = ""
    concurrency_key: str = ""
    hide_replayed: str = ""
    error: str = ""
    error_type: str = ""
    error_group: str = ""
    path: str = ""
    value: str = ""
    clock: str = ""
    """What `within`, `since` and `until` apply to: ``changed`` (the default), ``created`` or ``ended``."""
    within: str = ""
    """A duration, or `ANY_TIME`."""
    since: str = ""
    until: str = ""
    states: list[str] = Field([], alias="state")
    order: str = ""

    @classmethod
    def parse(cls, fields: MultiDict[str, str]) -> Self:
        """Read a submitted form, ignoring blank fields."""
        data: dict[str, object] = {name: value.strip() for name, value in fields.items() if value.strip()}
        data["concurrency_key"] = fields.get("concurrency_key", "")  # links pass the exact key, with any spaces
        for name in ("state", "id"):
            data[name] = list(dict.fromkeys(filter(None, fields.getlist(name))))
        if not data.keys() & {"within", "since", "until"}:
            data.pop("clock", None)
        return validate(cls, data)

    @property
    def params(self) -> dict[str, Any]:
        """The query parameters that repeat this search."""
        return self.model_dump(include=set(SearchForm.model_fields), by_alias=True, exclude_defaults=True)

    @property
    def age(self) -> str:
        """The duration in `within`, such as ``1h``; empty if it is unset or `ANY_TIME`."""
        return "" if self.within == ANY_TIME else self.within

    @property
    def has_filters(self) -> bool:
        """Whether any field other than the sort order is filled in."""
        return bool(self.params.keys() - {"order"})

    def params_with(self, **changes: object) -> dict[str, Any]:
        """Return the query parameters of this search with *changes*. ``None`` removes a parameter."""
        return {name: value for name, value in (self.params | changes).items() if value is not None}

    def chips(self) -> list[Chip]:
        """Return the active filters as removable chips.

        The search text and a single state get none, because the search field and the tabs already show them.
        """
        clock = _CLOCK_LABELS.get(self.clock, "Last changed")
        period = "any time" if self.within == ANY_TIME else self.within and f"last {self.within}"
        filters = {
            ("topic",): ("Topic", self.topic),
            ("error_group",): ("Error like", self.error_group),
            ("state",): ("State", " or ".join(self.states) if len(self.states) > 1 else ""),
            ("waiting",): ("Waiting", WAITING_LABELS.get(self.waiting, self.waiting)),
            ("error",): ("Error contains", self.error),
            ("error_type",): ("Exception type", self.error_type),
            ("key",): ("Key", self.key),
            ("concurrency_key",): ("Concurrency key", self.concurrency_key),
            ("path", "value"): ("Payload", self.path and f"{self.path} = {self.value}"),
            ("within",): (clock, period),
            ("since",): (f"{clock} from", self.since.replace("T", " ")),
            ("until",): (f"{clock} until", self.until.replace("T", " ")),
        }
        return [
            Chip(names[0], label, value, self.params_with(**dict.fromkeys(names)))
            for names, (label, value) in filters.items()
            if value
        ]

    @property
    def cancelable_states(self) -> frozenset[JobState]:
        """The states of the matching jobs that a bulk cancel would change."""
        states = CLAIMABLE if self.waiting else CANCELABLE
        return frozenset() if self.clock == "ended" else states.intersection(self.states or states)

    @property
    def replayable_states(self) -> frozenset[JobState]:
        """The states of the matching jobs that a bulk replay would take: only ``dead`` unless states are selected."""
        return frozenset() if self.waiting else TERMINAL.intersection(self.states or [JobState.DEAD])

    @property
    def retryable_states(self) -> frozenset[JobState]:
        """The states of the matching jobs that a bulk retry would take: only ``failed`` unless states are selected."""
        if self.clock == "ended" or self.waiting in ("ready", "blocked", "message"):
            return frozenset()
        return CLAIMABLE.intersection(self.states or [JobState.FAILED])

    def to_query(self) -> JobQuery:
        """Return the query, or raise `InvalidQuery`."""
        return self.to_search().to_query()

    def to_search(self) -> JobSearch:
        """Return the validated fields, or raise `InvalidQuery`."""
        prefix = _CLOCK_PREFIXES.get(self.clock or "changed")
        if prefix is None:
            raise InvalidQuery("The filter 'clock' should be 'changed', 'created' or 'ended'.")
        if bool(self.path) != bool(self.value):
            raise InvalidQuery("Enter both a payload path and a payload value.")
        if self.age and self.since:
            raise InvalidQuery("Enter either a period or a start time, not both.")
        search = {
            "q": self.q,
            "any_time": self.within == ANY_TIME,
            "topic": [self.topic] if self.topic else [],
            "state": self.states,
            "waiting": self.waiting,
            "key": self.key,
            "concurrency_key": self.concurrency_key,
            "hide_replayed": self.hide_replayed,
            "error": self.error,
            "error_type": self.error_type,
            "error_group": self.error_group,
            "order": self.order,
            "payload": {self.path: self.value} if self.path else {},
            f"{prefix}since": self.age or _assume_utc(self.since),
            f"{prefix}until": _assume_utc(self.until),
        }
        try:
            return validate(JobSearch, {name: value for name, value in search.items() if value})
        except InvalidQuery as error:
            # Reword the first problem, such as "state.0: Input should be ...", with the filter's name in the URL.
            field, _, rest = str(error).partition(": Input ")
            name = "within" if self.age and field.endswith("since") else field.partition(".")[0].removeprefix(prefix)
            requirement = rest.partition(";")[0].removesuffix(", unable to interpret input")
            raise InvalidQuery(f"The filter '{name}' {requirement}.") from None


class BulkForm(SearchForm):
    """An action on the selected jobs or, with `everything`, on all jobs that match the search."""

    action: Action
    ids: list[UUID] = Field([], alias="id")
    everything: bool = False
    expected: NonNegativeInt | None = None
    restart: bool = False
    retry_steps: bool = False
    reason: str = ""

    def to_query(self) -> JobQuery:
        """Return the search, restricted to the states that allow the action."""
        query = super().to_query()
        by_action = {"cancel": self.cancelable_states, "replay": self.replayable_states, "retry": self.retryable_states}
        states = by_action[self.action]
        if not states:
            raise InvalidQuery(f"Cannot {self.action} jobs in the selected states.")
        return replace(query, states=frozenset(map(JobState, states)))


class LimitsForm(BaseModel):
    """The override of a topic's limits as entered, so that invalid input can be displayed again."""

    rate_limit: str = ""
    global_concurrency: str = ""
    reason: str = ""

    @classmethod
    def parse(cls, fields: MultiDict[str, str]) -> Self:
        """Read a submitted form. Its button ``clear`` empties the limits."""
        return cls() if fields.get("clear") else validate(cls, {name: value.strip() for name, value in fields.items()})

    @classmethod
    def from_override(cls, override: Override | None) -> Self:
        """Return the form for changing *override*."""
        return cls(**{name: str(value) for name, value in override.limits.items()}) if override else cls()

    def to_limits(self) -> dict[str, Any]:
        """Return the values for ``set_limits``, which validates them, or raise `InvalidQuery`."""
        try:
            concurrency = int(self.global_concurrency) if self.global_concurrency else None
        except ValueError:
            raise InvalidQuery("global_concurrency: Input should be a whole number") from None
        return {"rate_limit": self.rate_limit or None, "global_concurrency": concurrency}


@dataclass(frozen=True, slots=True)
class Pagination:
    """A position in the results. Cursors only lead forward, so the URL also carries those of the previous pages."""

    cursors: tuple[str, ...] = ()
    number: int = 1

    @classmethod
    def parse(cls, params: MultiDict[str, str]) -> Pagination:
        """Read the position from query parameters."""
        cursors = tuple(filter(None, params.get("after", "").split("~")))
        return cls(cursors, max(params.get("page", 1, type=int), len(cursors) + 1))

    @property
    def cursor(self) -> str | None:
        """The cursor of this page, or ``None`` for the first."""
        return self.cursors[-1] if self.cursors else None

    @property
    def params(self) -> dict[str, str]:
        """The query parameters of this page."""
        return {"after": "~".join(self.cursors), "page": str(self.number)} if self.cursors else {}

    @property
    def previous(self) -> Pagination | None:
        """The previous page, or ``None`` if there is none or its cursor was dropped."""
        previous = Pagination(self.cursors[:-1], self.number - 1)
        return previous if previous.cursors or previous.number == 1 else None

    def advance(self, cursor: str) -> Pagination:
        """Return the next page, which starts at *cursor*."""
        return Pagination((*self.cursors, cursor)[-MAX_CURSORS:], self.number + 1)


def _assume_utc(value: str) -> str:
    """Add the time zone that a ``datetime-local`` input lacks."""
    with suppress(ValueError):
        timestamp = datetime.fromisoformat(value)
        return timestamp.replace(tzinfo=timestamp.tzinfo or UTC).isoformat()
    return value
