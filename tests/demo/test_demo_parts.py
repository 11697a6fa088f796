"""The parts of the demo: its promises, its seed and its tables."""

from __future__ import annotations

import io
from collections.abc import Mapping
from typing import Any
from uuid import uuid4

import pytest

from sqlalchemy_brooq.demo.account import MARGIN, WIDTH, Account, table_lines
from sqlalchemy_brooq.demo.catalogue import UNREACHABLE, Forms
from sqlalchemy_brooq.demo.handlers import MAIL_ATTEMPTS, failures_of
from sqlalchemy_brooq.demo.tally import FIGURES, OTHER_JOBS, Notes, promises
from sqlalchemy_brooq.demo.till import Takings


def a_day() -> Notes:
    forms = Forms(seed=3)
    handed_in = [
        *forms.take(12, refused=2, sent_twice=3),
        *forms.take(1, customers=[UNREACHABLE]),
        *forms.take(4, pause=1.0),
    ]
    return Notes(
        forms=handed_in,
        takings=Takings(placed=15, refused=2, repeated=3),
        killed="host:1:abc",
        held=[uuid4(), uuid4(), uuid4()],
        mailed_before_the_kill=1,
    )


def figures_of(notes: Notes) -> Mapping[str, int]:
    """Return what the database says where everything went well."""
    orders, jobs = len(notes.orders), 3 * len(notes.orders) + OTHER_JOBS
    failures = sum(failures_of(form.number, form.pause) for form in notes.reachable)
    return dict.fromkeys(FIGURES, 0) | {
        "orders": orders,
        "jobs": jobs,
        "done": jobs - 2,
        "dead": 1,
        "canceled": 1,
        "heard": 1,
        "failures": failures,
        "last_failures": MAIL_ATTEMPTS,
        "came_back": 3,
        "finished_elsewhere": 3,
        "entries": orders,
        "booked_orders": orders,
        "pieces": 70,
        "taken": 70,
        "mailed": orders - 1,
        "mailed_twice": 1,
        "reported": orders,
    }


def test_a_day_on_which_all_went_well_keeps_every_promise() -> None:
    notes = a_day()

    assert [promise for promise in promises(figures_of(notes), notes) if not promise.is_kept] == []


@pytest.mark.parametrize("figure", FIGURES)
def test_a_figure_that_is_one_too_low_breaks_a_promise(figure: str) -> None:
    notes = a_day()
    figures = {**figures_of(notes), figure: figures_of(notes)[figure] - 1}

    assert [promise for promise in promises(figures, notes) if not promise.is_kept]


@pytest.mark.parametrize("figure", sorted(FIGURES.keys() - {"mailed_twice"}))
def test_a_figure_that_is_one_too_high_breaks_a_promise(figure: str) -> None:
    notes = a_day()
    figures = {**figures_of(notes), figure: figures_of(notes)[figure] + 1}

    assert [promise for promise in promises(figures, notes) if not promise.is_kept]


@pytest.mark.parametrize(
    "wrong",
    [
        {"takings": Takings(placed=15, refused=2, repeated=2)},
        {"takings": Takings(placed=15, refused=1, repeated=3)},
        {"takings": Takings(placed=16, refused=2, repeated=3)},
        {"held": []},
        {"unclean": 1},
    ],
)
def test_what_the_demo_has_seen_itself_counts_as_well(wrong: dict[str, Any]) -> None:
    notes = a_day()
    figures = figures_of(notes)
    for name, value in wrong.items():
        setattr(notes, name, value)

    assert [promise for promise in promises(figures, notes) if not promise.is_kept]


def test_the_same_seed_is_the_same_day() -> None:
    one, same, other = (Forms(seed).take(20, refused=3, sent_twice=2) for seed in (7, 7, 8))

    assert one == same
    assert one != other
    assert sum(form.is_refused for form in one) == 3
    assert sum(form.is_sent_twice for form in one) == 2


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_a_terminal_gets_colour_unless_no_color_is_set(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.setenv("TERM", "xterm")
    coloured, plain = Terminal(), Terminal()
    Account(coloured).scene("A heading")
    monkeypatch.setenv("NO_COLOR", "1")
    Account(plain).scene("A heading")

    assert "\x1b" in coloured.getvalue()
    assert "\x1b" not in plain.getvalue()


def test_a_table_is_cut_to_the_width_at_its_widest_column() -> None:
    head, rule, *rows = table_lines(["id", "text"], [[1, "x" * 100], [22, None]])

    assert head.split() == ["id", "|", "text"]
    assert len(MARGIN + rule) <= WIDTH
    assert [row.rstrip(" ") for row in rows] == ["  1 | " + "x" * 61 + "...", " 22 |"]


def test_a_table_without_rows_says_so() -> None:
    assert list(table_lines(["count"], [])) == [" count", "-------", "(0 rows)"]
