"""The Flask integration."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path
from types import ModuleType

import pytest
from flask import abort
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from tests.support.commands import invoke
from tests.support.flask_apps import create_app, db
from tests.support.processes import ROOT
from tests.support.queues import count_by_state, count_rows
from tests.support.waiting import eventually


@pytest.mark.parametrize("status", [200, 400, 500])
def test_only_a_successful_view_is_warned_of_a_missing_commit(
    engine: Engine, caplog: pytest.LogCaptureFixture, status: int
) -> None:
    app = create_app(brooq.Queue(), engine.url)

    @app.get("/")
    def view() -> str:
        db.session.add(brooq.Job(f"view.{status}"))
        if status == 400:
            abort(400)
        if status == 500:
            raise OSError
        return ""

    assert app.test_client().get("/").status_code == status
    assert ("without a commit" in caplog.text) == (status == 200)


@pytest.mark.usefixtures("clean_environment")
def test_init_with_a_revision_that_needs_the_app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    versions = tmp_path / "migrations/versions"
    versions.mkdir(parents=True)
    shutil.copy(ROOT / "alembic/script.py.mako", versions.parent)
    (versions.parent / "env.py").touch()
    (versions.parent / "alembic.ini").write_text("[alembic]\n")
    (versions / "a1.py").write_text("import flask\nrevision, down_revision, app = 'a1', None, flask.current_app.name")

    assert "run `flask brooq init`" in invoke("init", cwd=tmp_path).error

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    result = create_app(brooq.Queue(), "sqlite://").test_cli_runner().invoke(args="brooq init")
    assert "added a revision" in result.output


def test_app_starts_on_sqlite() -> None:
    result = create_app(brooq.Queue(), "sqlite://").test_cli_runner().invoke(args="brooq stats")

    assert result.exit_code == 1
    assert "requires PostgreSQL" in result.output


@pytest.mark.parametrize("example", ["flask_app"], indirect=True)
def test_flask_request_enqueues_and_handler_has_app_context(
    example: ModuleType, flask_queue: brooq.Queue, engine: Engine, capsys: pytest.CaptureFixture[str]
) -> None:
    client = example.app.test_client()

    assert client.post("/orders", json={"customer": ""}).status_code == 422
    assert (count_rows(engine, "job"), count_rows(engine, "orders")) == (0, 0)
    number = client.post("/orders", json={"customer": "Ada"}).get_json()["id"]
    assert client.get(f"/orders/{number}").get_json() == {"customer": "Ada", "confirmation": None}

    with flask_queue:
        eventually(lambda: count_by_state(engine) == {"done": 2})
    assert client.get(f"/orders/{number}").get_json()["confirmation"] == "The Shop thanks Ada"
    assert capsys.readouterr().out == "to Ada: The Shop thanks Ada\n"
