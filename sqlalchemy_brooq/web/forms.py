"""The search form for jobs, and the links from one page of results to the next and back."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any, Final
from uuid import UUID

from werkzeug.datastructures import MultiDict

from sqlalchemy_brooq.admin.bulk import CANCELABLE
from sqlalchemy_brooq.admin.jobs import InvalidQuery, JobQuery
from sqlalchemy_brooq.states import TERMINAL, JobState
from sqlalchemy_brooq.util.durations import parse_duration

TEXTS: Final = ("topic", "key", "path", "value", "clock", "within", "since", "until")
"""The fields with one value. The field ``state`` may have several."""
CLOCKS: Final = ("created", "ended")
TRAIL: Final = 12
"""The number of pages that a user can go back. There is always a link to the first page."""
_SEPARATOR: Final = "~"
_DIGITS: Final = 10
"""Page numbers with this many digits are ignored."""


@dataclass(frozen=True, slots=True)
class JobForm:
    """The search form as it was filled in."""

    texts: Mapping[str, str] = field(default_factory=dict)
    states: tuple[str, ...] = ()

    @classmethod
    def of(cls, given: MultiDict[str, str]) -> JobForm:
        """Return the form for the fields *given*. Empty fields are ignored."""
        texts = {name: text for name in TEXTS if (text := given.get(name, "").strip())}
        if "clock" in texts and not texts.keys() & {"within", "since", "until"}:
            del texts["clock"]
        return cls(texts, tuple(dict.fromkeys(filter(None, given.getlist("state")))))

    def __getattr__(self, name: str) -> str:
        if name in TEXTS:
            return self.texts.get(name, "")
        raise AttributeError(name)

    @property
    def arguments(self) -> dict[str, Any]:
        """The arguments of a link to the same search."""
        return {**self.texts, **({"state": list(self.states)} if self.states else {})}

    @property
    def is_empty(self) -> bool:
        """Whether no field was filled in."""
        return not self.arguments

    @property
    def has_more(self) -> bool:
        """Whether one of the hidden fields was filled in, so that they have to be shown."""
        return bool(self.texts.keys() & {"path", "value", "since", "until"})

    @property
    def job_id(self) -> UUID | None:
        """The ID of a job, if nothing else was entered; otherwise ``None``."""
        try:
            return UUID(self.texts["key"]) if self.texts.keys() == {"key"} and not self.states else None
        except ValueError:
            return None

    @property
    def cancelable(self) -> frozenset[JobState]:
        """The searched states in which jobs can be canceled; empty if there are none."""
        return frozenset() if self._asks_for_ends else self._among(CANCELABLE, CANCELABLE)

    @property
    def replayable(self) -> frozenset[JobState]:
        """The searched states in which jobs can be replayed; only ``dead`` if no state was chosen."""
        return self._among(TERMINAL, frozenset({JobState.DEAD}))

    @property
    def _asks_for_ends(self) -> bool:
        return self.clock == "ended"

    def _among(self, fitting: frozenset[JobState], otherwise: frozenset[JobState]) -> frozenset[JobState]:
        return fitting & frozenset(map(_state, self.states)) if self.states else otherwise

    def query(self, states: Collection[JobState] = ()) -> JobQuery:
        """Return the query for the form.

        Args:
            states: States to search for instead of the chosen ones.

        Raises:
            InvalidQuery: A field is invalid.
        """
        return JobQuery(
            topics=(self.topic,) if self.topic else (),
            states=frozenset(states or map(_state, self.states)),
            key=self.texts.get("key"),
            payload=self._payload(),
            **self._moments(),
        )

    def _payload(self) -> tuple[tuple[str, str], ...]:
        if "value" in self.texts and "path" not in self.texts:
            raise InvalidQuery("a value in the payload needs the path that leads to it, such as customer.id")
        if "path" in self.texts and "value" not in self.texts:
            raise InvalidQuery(f"which value is looked for at {self.path}? Say it beside the path")
        return ((self.path, self.value),) if "path" in self.texts else ()

    def _moments(self) -> dict[str, Any]:
        clock = self.clock or "created"
        if clock not in CLOCKS:
            raise InvalidQuery(f"{clock} is unknown: search by the time when jobs were created or ended")
        if self.within and self.since:
            raise InvalidQuery("a job can't be looked for within a time and from a moment on: give one of the two")
        since = _ago(self.within) if self.within else _moment(self.since)
        moments = {f"{clock}_since": since, f"{clock}_until": _moment(self.until)}
        return {name: moment for name, moment in moments.items() if moment is not None}


@dataclass(frozen=True, slots=True)
class Trail:
    """The position in the pages of results: the cursors that led to the present page, without the oldest if there
    are many.
    """

    cursors: tuple[str, ...] = ()
    number: int = 1
    """The number of the page, from 1."""

    @classmethod
    def of(cls, given: Mapping[str, str]) -> Trail:
        """Return the position that the arguments of a link contain."""
        cursors = tuple(filter(None, given.get("after", "").split(_SEPARATOR)))
        number = given.get("page", "")
        return cls(cursors, max(int(number) if number.isdecimal() and len(number) < _DIGITS else 1, len(cursors) + 1))

    @property
    def after(self) -> str | None:
        """The cursor of the present page; ``None`` for the first one."""
        return self.cursors[-1] if self.cursors else None

    @property
    def arguments(self) -> dict[str, str]:
        """The arguments of a link to the present page."""
        return {"after": _SEPARATOR.join(self.cursors), "page": str(self.number)} if self.cursors else {}

    @property
    def back(self) -> Trail | None:
        """The previous page; ``None`` if there is none, or if its cursor is no longer known."""
        if not self.cursors or (len(self.cursors) == 1 and self.number > 2):  # noqa: PLR2004 - the second page
            return None
        return Trail(self.cursors[:-1], self.number - 1)

    def on(self, cursor: str) -> Trail:
        """Return the next page, which begins after *cursor*."""
        return Trail((*self.cursors, cursor)[-TRAIL:], self.number + 1)


def _state(name: str) -> JobState:
    try:
        return JobState(name)
    except ValueError:
        raise InvalidQuery(f"{name} is not a state: it has to be one of {', '.join(JobState)}") from None


def _ago(text: str) -> timedelta:
    try:
        return parse_duration(text)
    except ValueError as error:
        raise InvalidQuery(str(error)) from error


def _moment(text: str) -> datetime | None:
    """Return the time in a browser's date field, or ``None`` if it is empty. Without a time zone, it is in UTC."""
    if not text:
        return None
    try:
        found = datetime.fromisoformat(text)
        return found.astimezone(UTC) if found.tzinfo else found.replace(tzinfo=UTC)
    except (ValueError, OverflowError):  # the latter at the ends of the calendar
        raise InvalidQuery(f"{text} is not a time: write it like 2026-12-01T16:30") from None
