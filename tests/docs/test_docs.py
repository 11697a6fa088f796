"""The documentation is true: its pages are followed block by block, and its tables say what the code says."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import URL, CheckConstraint, Engine, Index
from sqlalchemy.dialects import postgresql

from sqlalchemy_brooq.cli import main
from sqlalchemy_brooq.config import OPTIONS, SETTINGS, Setting
from sqlalchemy_brooq.models import JOB, STORAGE_PARAMETERS
from sqlalchemy_brooq.states import CLAIMABLE, TERMINAL, TRANSITIONS, JobState
from sqlalchemy_brooq.telemetry.metrics import Metrics
from tests.support.doc_pages import PageRunner, has_runnable_blocks, read_table, run_page
from tests.support.processes import ROOT
from tests.support.scripts import script

README = ROOT / "README.md"
DOCS = ROOT / "docs"
PAGES = [README, *sorted(DOCS.rglob("*.md"))]
GUIDES = DOCS / "how-to"
FOLLOWED = [page for page in PAGES if has_runnable_blocks(page) and GUIDES not in page.parents]
"""The guides are followed by a file of their own."""


def name(path: Path) -> str:
    return str(path.relative_to(ROOT))


@pytest.mark.slow
@pytest.mark.parametrize("page", FOLLOWED, ids=name)
def test_a_page_works_as_it_is_written(request: pytest.FixtureRequest, page: Path) -> None:
    run_page(page, request)


@pytest.mark.parametrize(
    "untrue",
    [
        "```sql\nSELECT 1 AS one;\n```\n```text\none\n-\n2\n(1 row)\n```\n",
        "```sql\nSELECT 1 AS one;\n```\n```text\none\n-\n1\n```\n",
        "```shell\npython -c 'print(1)'\n```\n```text\n2\n```\n",
        "```shell\npython -c '1 / 0'\n```\n",
        "```shell\nmake tea\n```\n",
        "```python\nprint('in no file')\n```\n",
    ],
)
def test_a_page_that_is_not_true_does_not_pass(tmp_path: Path, empty_database_url: URL, untrue: str) -> None:
    page = tmp_path / "page.md"
    page.write_text(untrue)

    with (
        PageRunner(tmp_path, empty_database_url, patience=0.1) as reader,
        pytest.raises(BaseException, match=r"page\.md:"),
    ):
        reader.follow(page)


def test_the_settings_are_those_of_the_code() -> None:
    page = DOCS / "reference/settings.md"

    assert read_table(page, "variable") == [[f"`{row.variable}`", *about(row)] for row in SETTINGS.values()]
    assert read_table(page, "option") == [[f"`{row.name}`", *about(row)] for row in OPTIONS.values()]


def about(row: Setting) -> list[str]:
    return [row.kind.name, row.default_text, row.rule.text, row.help]


def test_the_moves_are_those_of_the_code() -> None:
    assert read_table(DOCS / "explanation/states.md", "event") == [
        [f"`{event}`", ", ".join(f"`{state}`" for state in JobState if state in leaves), f"`{enters}`"]
        for event, (leaves, enters) in TRANSITIONS.items()
    ]


def test_the_states_are_those_of_the_code() -> None:
    rows = read_table(DOCS / "explanation/states.md", "state")

    assert [(state, bool(claimed), bool(over)) for state, _, claimed, over in rows] == [
        (f"`{state}`", state in CLAIMABLE, state in TERMINAL) for state in JobState
    ]


def test_the_schema_is_the_model_s() -> None:
    page = DOCS / "reference/schema.md"
    dialect = postgresql.dialect()  # type: ignore[no-untyped-call]
    types = {"timestamp with time zone": "timestamptz"}

    columns = [(f"`{column.name}`", column.type.compile(dialect).lower(), column.nullable) for column in JOB.c]
    assert [row[:3] for row in read_table(page, "column")] == [
        [column, f"`{types.get(kind, kind)}`", "yes" if nullable else "no"] for column, kind, nullable in columns
    ]
    checks = [str(check.name) for check in JOB.constraints if isinstance(check, CheckConstraint)]
    assert {row[0] for row in read_table(page, "constraint")} == {f"`{check}`" for check in ["job_pkey", *checks]}
    assert sorted(read_table(page, "index")) == sorted(map(indexed, JOB.indexes))
    assert {row[0]: row[1] for row in read_table(page, "setting")} == {
        f"`{key}`": value for key, value in STORAGE_PARAMETERS.items()
    }


def indexed(index: Index) -> list[str]:
    columns = ", ".join(str(column).removeprefix("job.").replace("job.", "") for column in index.expressions)
    return [
        f"`{index.name}`",
        f"`{columns}`" + (", unique" if index.unique else ""),
        f"`{index.dialect_options['postgresql']['where']}`",
    ]


def test_the_metrics_are_those_of_the_code() -> None:
    registry = CollectorRegistry()
    Metrics(registry)
    labels = {"brooq_jobs": ("topic", "state"), "brooq_ready_oldest_age_seconds": ("topic",)}
    for collector, names in registry._collector_to_names.items():
        labels.setdefault(names[0], getattr(collector, "_labelnames", ()))

    assert {tuple(row[:3]) for row in read_table(DOCS / "reference/metrics.md", "metric")} == {
        (
            f"`{family.name}{'_total' if family.type == 'counter' else ''}`",
            family.type,
            ", ".join(f"`{label}`" for label in labels[family.name]),
        )
        for family in registry.collect()
    }


def test_every_command_is_in_the_reference() -> None:
    reference = (DOCS / "reference/command-line.md").read_text()

    assert [command for command in main.commands if f"[`{command}`](#{command})" not in reference] == []
    sections = {part.partition("\n")[0]: part for part in reference.split("\n## ")[1:]}
    assert sections.keys() == main.commands.keys()
    assert [command for command in sections if f"\nbrooq-worker {command} --help\n" not in sections[command]] == []


@pytest.mark.slow
def test_each_index_serves_the_statement_that_the_architecture_shows(engine: Engine) -> None:
    plans = script("plans.py")
    page = (DOCS / "query-plans.md").read_text()
    with engine.begin() as connection:
        plans.fill(connection, 100_000)
        taken = list(plans.plans(connection))

    assert {plan.index for plan in taken} == {"job_pkey", *(index.name for index in JOB.indexes)}
    for plan in taken:
        assert f" {plan.index} " in plan.text, plan
        assert "Seq Scan on job" not in plan.text, plan
        shown = page.partition(f"## {plan.purpose.capitalize()}\n\n`{plan.index}`")[2].partition("\n```\n")[0]
        assert index_conditions(shown) == index_conditions(plan.text), "python docs/plans.py prints the new plan"


def index_conditions(plan: str) -> set[str]:
    """Return what a plan looks for in indexes, without the numbers of parameters, which PostgreSQL's versions count
    and write in their own ways.
    """
    return {re.sub(r"\$\d+|\(InitPlan \d+\)\.col\d+", "$", found) for found in re.findall("Index Cond: (.+)", plan)}
