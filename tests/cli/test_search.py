"""Finding jobs from the command line, and the marks in its lists."""

from __future__ import annotations

import pytest
from sqlalchemy import URL, Engine

from tests.support.commands import invoke, invoke_json
from tests.support.incident import insert_child
from tests.support.rows import insert_jobs


def test_show_accepts_a_short_id(engine: Engine, database_url: URL) -> None:
    (first,) = insert_jobs(engine, "done", id="'00000000-0000-7000-8000-00007c3551b1'", updated_at="'2001-01-01Z'")
    assert invoke_json(database_url, "show", "7C3551b1")["id"] == str(first)

    (second,) = insert_jobs(engine, "pending", id="'00000001-0000-7000-8000-00007c3551b1'")
    ambiguous = invoke("show", "7c3551b1", url=database_url)
    assert (ambiguous.code, ambiguous.out, "ambiguous" in ambiguous.err) == (1, "", True)
    assert [line.split()[0] for line in ambiguous.err.splitlines()[1:3]] == [str(second), str(first)]

    missing = invoke("show", "00000000", url=database_url)
    assert (missing.code, missing.error) == (1, "no job has an ID that ends in 00000000")
    assert invoke("show", "7c35", url=database_url).code == 2


@pytest.mark.extended
def test_jobs_are_searched_and_marked(engine: Engine, database_url: URL) -> None:
    (dead,) = insert_jobs(engine, "dead", payload="jsonb_build_object('order', 4711)", updated_at="'2001-01-01Z'")
    (running,) = insert_jobs(engine, "processing")
    child = insert_child(engine, running)
    invoke("replay", str(dead), url=database_url)

    lines = {line.split()[0]: line for line in invoke("jobs", url=database_url).out.splitlines()}

    assert lines[str(dead)].endswith("  replayed")
    assert lines[str(running)].endswith("  worker gone")
    shown = invoke("show", str(running), url=database_url).out
    assert "its worker is gone" in shown
    assert f"{child}  blocked" in shown
    assert len(invoke_json(database_url, "jobs", "--search", "4711")) == 2
    assert [job["id"] for job in invoke_json(database_url, "jobs", "--waiting", "blocked")] == [str(child)]
