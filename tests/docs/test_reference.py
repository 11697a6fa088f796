"""The reference pages match the code."""

from __future__ import annotations

import re
from types import ModuleType
from typing import Any

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import CheckConstraint, Engine, Index, select, text
from sqlalchemy.dialects import postgresql
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import migrations, testing, tracing
from sqlalchemy_brooq.cli import main
from sqlalchemy_brooq.cli.supervisor.monitoring import restarts_metric
from sqlalchemy_brooq.config import SETTINGS
from sqlalchemy_brooq.config.fields import Setting
from sqlalchemy_brooq.config.options import OPTIONS
from sqlalchemy_brooq.models import JOB, STORAGE_PARAMETERS
from sqlalchemy_brooq.states import CLAIMABLE, TERMINAL, TRANSITIONS, JobState
from sqlalchemy_brooq.tasks import JobKeywords
from sqlalchemy_brooq.telemetry.metrics import Metrics
from tests.support.doc_pages import blocks, read_table
from tests.support.processes import ROOT

DOCS = ROOT / "docs"


def test_settings_table() -> None:
    page = DOCS / "reference/settings.md"
    settings = [[f"`{row.variable}`", *setting_cells(row)] for row in SETTINGS.values()]
    options = [[f"`{row.name}`", *setting_cells(row)] for row in OPTIONS.values()]

    assert sorted(read_table(page, "variable")) == sorted(settings)
    assert sorted(read_table(page, "option")) == sorted(options)


def test_defaults_of_the_most_used_settings() -> None:
    defaults = {name: row.default_text for name, row in {**OPTIONS, **SETTINGS}.items()}
    defaults |= dict.fromkeys(JobKeywords.__optional_keys__, "none")

    for link, _, default, _ in read_table(DOCS / "reference/settings.md", "name"):
        assert default == defaults[link.split("`")[1]], link


def setting_cells(row: Setting[object, object]) -> list[str]:
    return [row.kind.name, row.default_text, row.rule.text, row.help]


def test_transitions_table() -> None:
    assert read_table(DOCS / "explanation/states.md", "event") == [
        [f"`{event}`", ", ".join(f"`{state}`" for state in JobState if state in leaves), f"`{enters}`"]
        for event, (leaves, enters) in TRANSITIONS.items()
    ]


def test_states_table() -> None:
    rows = read_table(DOCS / "explanation/states.md", "state")

    assert [(state, bool(claimed), bool(over)) for state, _, claimed, over in rows] == [
        (f"`{state}`", state in CLAIMABLE, state in TERMINAL) for state in JobState
    ]


def test_schema_tables() -> None:
    page = DOCS / "reference/schema.md"
    dialect = postgresql.dialect()  # type: ignore[no-untyped-call]
    types = {"timestamp with time zone": "timestamptz"}

    columns = [(f"`{column.name}`", column.type.compile(dialect).lower(), column.nullable) for column in JOB.c]
    assert [row[:3] for row in read_table(page, "column")] == [
        [column, f"`{types.get(kind, kind)}`", "yes" if nullable else "no"] for column, kind, nullable in columns
    ]
    checks = [str(check.name) for check in JOB.constraints if isinstance(check, CheckConstraint)]
    assert {row[0] for row in read_table(page, "constraint")} == {f"`{check}`" for check in ["job_pkey", *checks]}
    assert sorted(read_table(page, "index")) == sorted(map(index_cells, JOB.indexes))
    assert {row[0]: row[1] for row in read_table(page, "setting")} == {
        f"`{key}`": value for key, value in STORAGE_PARAMETERS.items()
    }


def index_cells(index: Index) -> list[str]:
    columns = ", ".join(str(column).removeprefix("job.").replace("job.", "") for column in index.expressions)
    return [
        f"`{index.name}`",
        f"`{columns}`" + (", unique" if index.unique else ""),
        f"`{index.dialect_options['postgresql']['where']}`",
    ]


def test_metrics_table() -> None:
    registry = CollectorRegistry()
    Metrics(registry)
    labels = {
        "brooq_process_restarts": (),
        "brooq_jobs": ("topic", "state"),
        "brooq_ready_oldest_age_seconds": ("topic",),
        "brooq_schedule_lateness_seconds": ("topic",),
    }
    for collector, names in registry._collector_to_names.items():
        labels.setdefault(names[0], getattr(collector, "_labelnames", ()))

    assert {tuple(row[:3]) for row in read_table(DOCS / "reference/metrics.md", "metric")} == {
        (
            f"`{family.name}{'_total' if family.type == 'counter' else ''}`",
            family.type,
            ", ".join(f"`{label}`" for label in labels[family.name]),
        )
        for family in [*registry.collect(), restarts_metric([])]
    }


def test_every_command_is_documented() -> None:
    reference = (DOCS / "reference/command-line.md").read_text()

    assert [command for command in main.commands if f"[`{command}`](#{command})" not in reference] == []
    sections = {part.partition("\n")[0]: part for part in reference.split("\n## ")[1:]}
    shared = sections.pop("Shared options")
    assert sections.keys() == main.commands.keys()
    assert [command for command in sections if f"\nbrooq-worker {command} --help\n" not in sections[command]] == []
    for name, command in main.commands.items():
        options = {option for parameter in command.params for option in parameter.opts if option.startswith("--")}
        assert options <= set(re.findall(r"--[\w-]+", sections[name] + shared)), name


REPLAYED = "019aa000-0000-7000-8000-000000000013"
"""The job that the page of SQL replays."""
API = (ROOT / "docs/reference/api.md").read_text()

MODULES: list[ModuleType] = [brooq, testing, tracing, migrations]


def public_names() -> list[Any]:
    return [pytest.param(module, name, id=f"{module.__name__}.{name}") for module in MODULES for name in module.__all__]


def documented(module: ModuleType) -> str:
    """Return the parts of the reference that are about *module*."""
    parts = re.split(r"currentmodule:: (\S+)\n", API)
    return "".join(text for name, text in zip(parts[1::2], parts[2::2], strict=True) if name == module.__name__)


@pytest.mark.parametrize(("module", "name"), public_names())
def test_public_name_is_documented(module: ModuleType, name: str) -> None:
    assert re.search(rf"^\.\. (?:auto|py:)\w+:: {name}\b", documented(module), re.MULTILINE)


def test_sql_replay_matches_python_replay(engine: Engine) -> None:
    page = blocks(ROOT / "docs/reference/sql.md")
    [statement] = [
        block.text for block in page if block.language == "sql" and "'replays'" in block.text and "INSERT" in block.text
    ]
    with Session(engine) as session, session.begin():
        session.execute(text("INSERT INTO job (id, topic, state) VALUES (:id, 't', 'dead')"), {"id": REPLAYED})
        session.execute(text(statement))
        made = session.scalars(select(brooq.Job).where(brooq.Job.id != REPLAYED)).one()

        assert brooq.replay(session, REPLAYED) == (made.id, False)
        assert made.meta == {"replays": REPLAYED}
