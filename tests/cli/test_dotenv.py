"""The commands take only their own variables from ``.env``, and leave the application's settings to it."""

from __future__ import annotations

import json
import logging
import os
import sys
from pathlib import Path

import pytest
from sqlalchemy import Engine, create_engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.cli.options import load_dotenv
from tests.support.alembic_projects import Project
from tests.support.cli_app import UNREACHABLE_SHOP_URL, insert_job, wait_for_result, write_app
from tests.support.commands import brooq_worker, invoke, render_url

pytestmark = pytest.mark.usefixtures("clean_environment")

ADVICE = "does not read that file itself, call dotenv.load_dotenv()"
TWO_FILES = """
import os
import sqlalchemy as sa
import sqlalchemy_brooq as brooq
from dotenv import dotenv_values

def read_settings():  # with the precedence of pydantic-settings
    return {**dotenv_values(".env"), **dotenv_values(".env.prod"), **os.environ}

settings = read_settings()
queue = brooq.Queue(sa.create_engine(settings["DATABASE_URL"], poolclass=sa.NullPool))

@queue.task
def report():
    later = read_settings()
    return [settings["MAIL_HOST"], later["MAIL_HOST"], later["DATABASE_URL"], queue.config.workers]
"""
UNBOUND = """
import sqlalchemy_brooq as brooq

queue = brooq.Queue()

@queue.task
def report():
    return queue.config.workers
"""
FLASK = f"""{UNBOUND}
import os
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy_brooq.contrib.flask import init_app

app = Flask(__name__)
app.config["SQLALCHEMY_DATABASE_URI"] = os.environ["SHOP_URL"]
init_app(queue, app, SQLAlchemy(app))
"""


@pytest.fixture
def two_files(engine: Engine, tmp_path: Path) -> Path:
    """The directory of an application whose ``.env.prod`` overrides its ``.env``."""
    write_app(tmp_path, TWO_FILES)
    (tmp_path / ".env").write_text(f"MAIL_HOST=sandbox\nQUEUE_WORKERS=3\nDATABASE_URL='{UNREACHABLE_SHOP_URL}'\n")
    (tmp_path / ".env.prod").write_text(f"MAIL_HOST=live\nDATABASE_URL='{render_url(engine.url)}'\n")
    return tmp_path


def test_job_gets_the_settings_of_the_application(engine: Engine, two_files: Path) -> None:
    job_id = insert_job(engine, "report")

    result = brooq_worker("run", "shop:queue", "--burst", "--processes=0", cwd=two_files)

    assert result.code == 0, result.err
    assert wait_for_result(engine, job_id) == ["live", "live", render_url(engine.url), 3]
    (line,) = (line for line in result.err.splitlines() if ADVICE in line)
    assert "INFO" in line
    assert "sandbox" not in result.err


@pytest.mark.parametrize(
    "command", ["check", *(pytest.param(name, marks=pytest.mark.extended) for name in ("config", "web"))]
)
def test_other_commands_import_the_application_first(two_files: Path, command: str) -> None:
    write_app(two_files, f"{TWO_FILES}\nraise SystemExit('QUEUE_WORKERS' in os.environ)")

    assert "SystemExit: False" in invoke(command, "shop:queue", cwd=two_files).error


@pytest.mark.extended
@pytest.mark.parametrize("command", ["check", "config"])
def test_json_output_has_no_advice(two_files: Path, command: str) -> None:
    write_app(two_files, f"{TWO_FILES}\nimport logging, sys\nlogging.basicConfig(stream=sys.stdout, level='INFO')")

    assert json.loads(brooq_worker(command, "shop:queue", "--json", cwd=two_files).out)


@pytest.mark.extended
def test_unbound_queue_gets_its_database_and_settings(engine: Engine, tmp_path: Path) -> None:
    write_app(tmp_path, UNBOUND)
    (tmp_path / ".env").write_text(f"QUEUE_WORKERS=3\nDATABASE_URL='{render_url(engine.url)}'\n")
    job_id = insert_job(engine, "report")

    result = brooq_worker("run", "shop:queue", "--burst", cwd=tmp_path)

    assert wait_for_result(engine, job_id) == 3
    assert ADVICE not in result.err


@pytest.mark.extended
def test_flask_loads_the_whole_file(engine: Engine, tmp_path: Path) -> None:
    write_app(tmp_path, FLASK)
    (tmp_path / ".env").write_text(f"QUEUE_WORKERS=3\nSHOP_URL='{render_url(engine.url)}'\n")
    job_id = insert_job(engine, "report")
    flask = sys.executable, "-m", "flask", "--app", "shop", "brooq"

    result = brooq_worker("run", "--burst", cwd=tmp_path, command=flask)

    assert wait_for_result(engine, job_id) == 3
    assert ADVICE not in result.err


def test_application_may_change_the_directory_at_import(tmp_path: Path) -> None:
    write_app(tmp_path, f"{UNBOUND}\nimport os\nos.chdir('/')")
    (tmp_path / ".env").write_text("QUEUE_WORKERS=3\n")

    rows = json.loads(invoke("config", "shop:queue", "--json", cwd=tmp_path).out)

    assert [row["value"] for row in rows if row["variable"] == "QUEUE_WORKERS"] == [3]


def test_database_is_taken_only_if_a_queue_has_no_engine(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / ".env").write_text("QUEUE_WORKERS=3\nDATABASE_URL_FILE=url\nPGHOST=db\nPGOPTIONS=-x\n")
    os.environ["PGOPTIONS"] = ""  # libpq's variables may be empty on purpose
    bound = brooq.Queue(create_engine(UNREACHABLE_SHOP_URL))
    caplog.set_level(logging.INFO)

    assert set(load_dotenv(tmp_path, [bound])) == {"QUEUE_WORKERS"}
    assert set(load_dotenv(tmp_path, [bound, brooq.Queue()], log_skipped=True)) == {"DATABASE_URL_FILE", "PGHOST"}
    assert ADVICE not in caplog.text


@pytest.mark.parametrize(
    ("source", "file", "has_advice"),
    [
        ("import os; os.environ['MAIL_PORT']", "src/.env", True),
        ("import os; assert os.getenv('MAIL_PORT')", ".env", True),
        ("import os; os.environ['MAIL_PORT']", ".env.example", False),
        ("import a_missing_package", "src/.env", False),
    ],
)
def test_failed_import_names_the_cure(tmp_path: Path, source: str, file: str, has_advice: bool) -> None:
    (app_dir := tmp_path / "src").mkdir()
    write_app(app_dir, source)
    (tmp_path / file).write_text("MAIL_PORT=25\n")

    assert (ADVICE in invoke("run", "shop:queue", cwd=app_dir).error) is has_advice


@pytest.mark.extended
def test_failed_import_of_a_revision_names_the_cure(project: Project) -> None:
    project.init()
    project.write("alembic/versions/a1.py", "import os; os.environ['MAIL_PORT']")
    project.write(".env", "MAIL_PORT=25\n")

    assert ADVICE in invoke("init", cwd=project.directory).error
