"""The code blocks of every documentation page run, and its excerpts, figures and query plans are current."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from click.testing import CliRunner
from sqlalchemy import Engine

from sqlalchemy_brooq.models import JOB
from tests.benchmark.__main__ import main
from tests.support.doc_pages import has_runnable_blocks, run_page
from tests.support.processes import ROOT
from tests.support.scripts import import_script

pytestmark = pytest.mark.slow


DOCS = ROOT / "docs"
SOURCES = [page for page in sorted(DOCS.rglob("*.md")) if not page.is_relative_to(DOCS / "_build")]
"""The built site also has a Markdown copy of each page, for ``llms.txt``."""
PAGES = [page for page in SOURCES if has_runnable_blocks(page)]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(DOCS)))
def test_page(request: pytest.FixtureRequest, page: Path) -> None:
    run_page(page, request)


def test_excerpts_match_their_files() -> None:
    excerpt = re.compile(r"<!-- not run: excerpt of (\S+) -->\n```\w+\n(.*?)```", re.DOTALL)
    excerpts = [(page, found) for page in SOURCES for found in excerpt.findall(page.read_text())]

    assert excerpts
    for page, (path, code) in excerpts:
        remaining = map(str.strip, (page.parent / path).read_text().splitlines())
        for line in filter(None, map(str.strip, code.splitlines())):
            assert line in remaining, f"{page} differs from {path}"


def test_page_matches_published_results() -> None:
    run = CliRunner().invoke(main, ["page", "--check"], catch_exceptions=False)

    assert run.exit_code == 0, "run: python -m tests.benchmark page"


def test_query_plans_use_documented_indexes(engine: Engine) -> None:
    plans = import_script("plans.py")
    page = (DOCS / "query-plans.md").read_text()
    with engine.begin() as connection:
        plans.fill(connection, 100_000)
        taken = list(plans.plans(connection))

    assert {plan.index for plan in taken} == {"job_pkey", *(index.name for index in JOB.indexes)}
    for plan in taken:
        assert plan.index in plan.text.split(), plan
        assert "Seq Scan on job" not in plan.text, plan
        earlier, _, section = page.partition(f"## {plan.purpose.capitalize()}\n\n`{plan.index}`")
        shown = section.partition("\n```\n")[0]
        if "The plan is the previous one" in shown:
            shown += earlier.rpartition("\n## ")[2].rpartition("SubPlan")[0]
        assert index_conditions(shown) == index_conditions(plan.text), "python docs/plans.py prints the new plan"


def index_conditions(plan: str) -> set[str]:
    """Return the index conditions of a plan, without the parameter numbers, which vary between server versions."""
    return {re.sub(r"\$\d+|\(InitPlan \d+\)\.col\d+", "$", found) for found in re.findall("Index Cond: (.+)", plan)}
