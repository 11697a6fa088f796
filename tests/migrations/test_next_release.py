"""Upgrading to a simulated next release: a copy of the package with one more revision, which adds a column."""

from __future__ import annotations

import compileall
import shutil
from pathlib import Path

import pytest
from alembic.util import CommandError
from sqlalchemy import URL, Engine, NullPool, create_engine, inspect, text

from sqlalchemy_brooq.db.schema import REVISIONS, version_location
from sqlalchemy_brooq.migrations import migrate
from tests.support.alembic_chains import CUSTOMER, MERGE, Chain
from tests.support.alembic_projects import BOTH_TARGETS, LIBRARY_LOCATIONS, NEWEST, NEXT, Project
from tests.support.commands import RunningWorker, render_url
from tests.support.doc_pages import PageRunner
from tests.support.processes import ROOT
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.slow


NEXT_LOCATION = version_location(NEXT)
REVISION = f'''\
"""
A column for notes.
"""

import sqlalchemy as sa
from alembic import op

from sqlalchemy_brooq.migrations.helpers import begin

revision = "{NEXT}"
down_revision = "{NEWEST}"
branch_labels = None
depends_on = None
MARK = "sqlalchemy-brooq: "


def upgrade():
    schema = begin(op, since=down_revision)
    op.add_column("job", sa.Column("note", sa.Text()), schema=schema)
    op.create_table_comment("job", MARK + revision, existing_comment=MARK + down_revision, schema=schema)


def downgrade():
    schema = begin(op, since=revision)
    op.drop_column("job", "note", schema=schema)
    op.create_table_comment("job", MARK + down_revision, existing_comment=MARK + revision, schema=schema)
'''
FIRST = '''\
"""customers"""
import sqlalchemy as sa
from alembic import op

revision = "a1"
down_revision = None


def upgrade():
    op.create_table(
        "customer", sa.Column("id", sa.Integer, primary_key=True), sa.Column("name", sa.String, nullable=False)
    )


def downgrade():
    op.drop_table("customer")
'''
JOBS = """\
import os

import sqlalchemy_brooq as brooq
from sqlalchemy import create_engine

queue = brooq.Queue(create_engine(os.environ["DATABASE_URL"]), brooq.Config(poll_interval="20ms"))


@queue.handler("greet")
def greet(claim: brooq.Claim) -> None:
    pass
"""


@pytest.fixture(scope="session")
def next_release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory in which the next release is installed."""
    directory = tmp_path_factory.mktemp("next")
    package = directory / "sqlalchemy_brooq"
    shutil.copytree(ROOT / "sqlalchemy_brooq", package)
    next_revision_directory(directory).mkdir()
    (next_revision_directory(directory) / f"{NEXT}_note.py").write_text(REVISION)
    edit(package / "models/job.py", f'REVISION: Final = "{NEWEST}"', f'REVISION: Final = "{NEXT}"')
    meta = "    meta: Mapped[Any | None] = "
    edit(package / "models/job.py", meta, f"    note: Mapped[str | None]\n{meta}")
    edit(package / "db/schema.py", f'"{NEWEST}")', f'"{NEWEST}", "{NEXT}")')
    compileall.compile_dir(directory, quiet=1)
    return directory


def next_revision_directory(release: Path) -> Path:
    return release / NEXT_LOCATION.replace(":", "/")


def edit(path: Path, old: str, new: str) -> None:
    content = path.read_text()
    assert content.count(old) == 1, (path, old)
    path.write_text(content.replace(old, new))


def columns(url: URL) -> set[str]:
    engine = create_engine(url, poolclass=NullPool)
    return {column["name"] for column in inspect(engine).get_columns("job")}


def start_worker(project: Project) -> RunningWorker:
    return RunningWorker(
        "jobs:queue", cwd=project.directory, DATABASE_URL=render_url(project.database), PYTHONPATH=str(project.library)
    )


def worker_startup_error(project: Project) -> str:
    with start_worker(project) as running:
        assert running.process.wait(timeout=WAIT_TIMEOUT) == 1, running.err
        (line,) = running.err.splitlines()
        return line


def test_merged_chain_adopts_next_revision(project: Project, next_release: Path) -> None:
    project.init()
    project.add_library_revisions()
    project.write("jobs.py", JOBS)
    project.write("alembic/versions/a1_customers.py", FIRST)
    project.alembic("merge -m adopt heads", "upgrade head")
    project.library = next_release

    # Existing commands keep working; those that need the new schema explain how to get it.
    assert "No new upgrade operations" in project.alembic("upgrade head", "check")
    project.set_targets(BOTH_TARGETS)
    with pytest.raises(CommandError) as raised:
        project.alembic("check")
    for message in (str(raised.value), worker_startup_error(project)):
        assert f"the table job is at revision {NEWEST}; this version needs {NEXT}: " in message
        assert "run `brooq-worker init` and `alembic upgrade head`" in message

    # Follow the documented steps.
    with PageRunner(project.directory, project.database, path=(project.library,)) as runner:
        runner.run(ROOT / "docs/how-to/alembic.md", "Adopt a later revision")
    assert "note" in columns(project.database)
    with start_worker(project) as running:
        running.announcement()

    # An old worker rejects the new schema, and a full downgrade and upgrade works.
    project.library = ROOT
    assert f"the table job is at revision {NEXT}; this version needs {NEWEST}: install the newer" in (
        worker_startup_error(project)
    )
    project.library = next_release
    assert "No new upgrade operations" in project.alembic("check", "downgrade base", "upgrade head")
    assert "note" in columns(project.database)


def test_unmerged_revision_can_be_downgraded(tmp_path: Path, empty_database_url: URL, next_release: Path) -> None:
    engine = create_engine(empty_database_url, poolclass=NullPool)
    chain = Chain(
        tmp_path / "chain",
        engine,
        CUSTOMER,
        MERGE,
        locations=(*LIBRARY_LOCATIONS, str(next_revision_directory(next_release))),
    )

    chain.upgrade("heads")
    assert "note" in columns(empty_database_url)
    chain.downgrade(f"{NEXT}@{NEWEST}")

    assert "note" not in columns(empty_database_url)
    chain.upgrade("merge")


def test_migrate_while_old_worker_runs(project: Project, next_release: Path) -> None:
    project.write("jobs.py", JOBS)
    migrate(project.database)
    engine = create_engine(project.database, poolclass=NullPool)
    project.library = next_release
    assert "or run `brooq-worker migrate`" in worker_startup_error(project)
    project.library = ROOT

    with start_worker(project) as running:
        running.announcement()
        enqueue(engine, 200)
        project.library = next_release
        output = project.brooq_worker("migrate")
        assert output == f"migrated the schema 'public' from {NEWEST} to {NEXT}\n"
        enqueue(engine, 200)
        eventually(lambda: count_done(engine) == 400, message=running.err)
        output = project.brooq_worker("migrate", "--to", NEWEST)
        assert output == f"migrated the schema 'public' from {NEXT} to {NEWEST}\n"
        enqueue(engine, 200)
        eventually(lambda: count_done(engine) == 600, message=running.err)
        assert running.end() == 0

    assert "note" not in columns(project.database)
    assert migrate(project.database).message.startswith("nothing to do: ")


def enqueue(engine: Engine, jobs: int) -> None:
    with engine.begin() as connection:
        connection.execute(text(f"INSERT INTO job (topic) SELECT 'greet' FROM generate_series(1, {jobs})"))


def count_done(engine: Engine) -> int:
    with engine.connect() as connection:
        return int(connection.scalars(text("SELECT count(*) FROM job WHERE state = 'done'")).one())


CALL = """\
import sqlalchemy_brooq as brooq
from alembic import op

revision = "{revision}"
down_revision = {previous!r}


def upgrade():
    brooq.migrations.upgrade(op, to="{to}", since="{since}")


def downgrade():
    brooq.migrations.downgrade(op, to="{since}", since="{to}")
"""


def test_linear_history_calls_next_revision(project: Project, next_release: Path) -> None:
    project.init()
    project.write("alembic/versions/a1_customers.py", FIRST)
    calls = CALL.format(revision="a2", previous="a1", to=NEWEST, since="base")
    project.write("alembic/versions/a2_jobs.py", calls)
    project.alembic("upgrade head")

    project.library = next_release
    project.alembic("upgrade head")
    assert "note" not in columns(project.database)
    calls = CALL.format(revision="a3", previous="a2", to=NEXT, since=NEWEST)
    project.write("alembic/versions/a3_notes.py", calls)
    offline = project.alembic("upgrade a2:a3 --sql", "upgrade head")
    assert "note" in columns(project.database)
    assert "ALTER TABLE job ADD COLUMN note TEXT" in offline
    assert f"COMMENT ON TABLE job IS 'sqlalchemy-brooq: {NEXT}'" in offline
    project.alembic("downgrade a1", "upgrade head")
    assert "note" in columns(project.database)

    project.library = ROOT
    with pytest.raises(CommandError) as raised:
        project.alembic("downgrade a1")
    assert f"unknown revision since='{NEXT}': sqlalchemy-brooq has {', '.join(REVISIONS)}" in str(raised.value)


def test_offline_upgrade_from_base_runs_all_revisions(project: Project, next_release: Path) -> None:
    project.init()
    project.library = next_release
    call = CALL.format(revision="a1", previous=None, to=NEXT, since="base")
    project.write("alembic/versions/a1_jobs.py", call)

    offline = project.alembic("upgrade head --sql")

    assert "CREATE TABLE job " in offline
    assert offline.index("CREATE TABLE job ") < offline.index("ALTER TABLE job ADD COLUMN note TEXT")
