"""The next version of the library, made up: nobody's chain breaks by installing it, and each way leads to its
schema.

It is a copy of the package with one more revision, which adds a column, in a folder of its own.
"""

from __future__ import annotations

import compileall
import shutil
from pathlib import Path

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, inspect, text

from sqlalchemy_brooq.db.schema import REVISIONS, version_location
from tests.support.alembic_chains import CUSTOMER, MERGE, Chain
from tests.support.alembic_projects import BOTH, NEWEST, NEXT, OURS, THEIRS, MakeProject, Project
from tests.support.commands import RunningWorker, render_url
from tests.support.doc_pages import PageRunner
from tests.support.processes import ROOT
from tests.support.waiting import WAIT_TIMEOUT, eventually

FOLDER = version_location(NEXT)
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
    """The folder that the next version is installed in."""
    directory = tmp_path_factory.mktemp("next")
    package = directory / "sqlalchemy_brooq"
    shutil.copytree(ROOT / "sqlalchemy_brooq", package, ignore=shutil.ignore_patterns("__pycache__"))
    own = folder_in(directory)
    own.mkdir()
    (own / f"{NEXT}_note.py").write_text(REVISION)
    edit(package / "models.py", f'REVISION: Final = "{NEWEST}"', f'REVISION: Final = "{NEXT}"')
    meta = "    meta: Mapped[Any | None] = "
    edit(package / "models.py", meta, f"    note: Mapped[str | None]\n{meta}")
    edit(package / "db/schema.py", f'"{NEWEST}"', f'"{NEWEST}", "{NEXT}"')
    compileall.compile_dir(directory, quiet=1)
    return directory


def folder_in(release: Path) -> Path:
    """Return the folder of the next revision, where *release* is installed."""
    return release / FOLDER.replace(":", "/")


def edit(path: Path, old: str, new: str) -> None:
    content = path.read_text()
    assert content.count(old) == 1, (path, old)
    path.write_text(content.replace(old, new))


def install(project: Project, release: Path) -> None:
    """Let the project's Python find another version of the library."""
    installed, _ = project.path
    project.path = (installed, release)


def columns(url: URL) -> set[str]:
    engine = create_engine(url, poolclass=NullPool)
    return {column["name"] for column in inspect(engine).get_columns("job")}


def worker(project: Project) -> RunningWorker:
    python_path = ":".join(map(str, project.path))
    return RunningWorker(
        "jobs:queue", cwd=project.directory, DATABASE_URL=render_url(project.database), PYTHONPATH=python_path
    )


def refusal_of_a_worker(project: Project) -> str:
    with worker(project) as running:
        assert running.process.wait(timeout=WAIT_TIMEOUT) == 1, running.err
        (line,) = running.err.splitlines()
        return line


def adopted(project: Project) -> Project:
    """Return the project with ours merged into its chain, at its head."""
    project.init()
    project.write("jobs.py", JOBS)
    project.write("alembic/versions/a1_customers.py", FIRST)
    project.alembic("merge", "-m", "adopt sqlalchemy-brooq", "heads")
    project.alembic("upgrade", "head")
    return project


@pytest.mark.slow
def test_a_merged_chain_goes_on_until_the_next_revision_is_adopted(
    make_project: MakeProject, next_release: Path
) -> None:
    project = adopted(make_project())
    install(project, next_release)

    # Nothing breaks, and what needs the new schema says so.
    project.alembic("upgrade", "head")
    project.target("Base.metadata")
    assert "No new upgrade operations" in project.alembic("check").out
    project.target(BOTH)
    for refused in (project.refused("check"), refusal_of_a_worker(project)):
        assert f"the table job is at revision {NEWEST}; this version needs {NEXT}: " in refused
        assert f"list {FOLDER} in version_locations and run `alembic merge heads` and `alembic upgrade head`" in refused

    # As the page says, one line and a merge adopt it.
    with PageRunner(project.directory, project.database, path=project.path) as reader:
        reader.run(ROOT / "docs/how-to/alembic.md", "Adopt a later revision")
    assert "note" in columns(project.database)
    assert "No new upgrade operations" in project.alembic("check").out
    with worker(project) as running:
        running.announcement()

    # A worker of the previous version says so, and the whole way back and forth works.
    install(project, ROOT)
    assert f"the table job is at revision {NEXT}; this version needs {NEWEST}: install the newer" in (
        refusal_of_a_worker(project)
    )
    install(project, next_release)
    project.alembic("downgrade", "base")
    project.alembic("upgrade", "head")
    assert "note" in columns(project.database)


def test_before_the_merge_the_next_revision_can_be_taken_back(
    tmp_path: Path, empty_database_url: URL, next_release: Path
) -> None:
    engine = create_engine(empty_database_url, poolclass=NullPool)
    chain = Chain(tmp_path / "chain", engine, CUSTOMER, MERGE, locations=(*OURS, str(folder_in(next_release))))

    chain.upgrade("heads")
    assert "note" in columns(empty_database_url)
    chain.downgrade(f"{NEXT}@{NEWEST}")

    assert "note" not in columns(empty_database_url)
    chain.upgrade("merge")


@pytest.mark.slow
def test_migrate_changes_the_table_while_a_worker_of_the_previous_version_runs(
    make_project: MakeProject, next_release: Path
) -> None:
    project = make_project()
    project.write("jobs.py", JOBS)
    project.brooq_worker("migrate")
    engine = create_engine(project.database, poolclass=NullPool)
    install(project, next_release)
    assert "or run `brooq-worker migrate`" in refusal_of_a_worker(project)
    install(project, ROOT)

    with worker(project) as running:
        running.announcement()
        enqueue(engine, 200)
        install(project, next_release)
        answer = project.brooq_worker("migrate")
        assert answer.out == f"migrated the schema 'public' from {NEWEST} to {NEXT}\n"
        enqueue(engine, 200)
        eventually(lambda: done(engine) == 400, message=running.err)
        answer = project.brooq_worker("migrate", "--to", NEWEST)
        assert answer.out == f"migrated the schema 'public' from {NEXT} to {NEWEST}\n"
        enqueue(engine, 200)
        eventually(lambda: done(engine) == 600, message=running.err)
        assert running.end() == 0

    assert "note" not in columns(project.database)
    install(project, ROOT)
    assert project.brooq_worker("migrate").out.startswith("nothing to do: ")


def enqueue(engine: Engine, jobs: int) -> None:
    with engine.begin() as connection:
        connection.execute(text(f"INSERT INTO job (topic) SELECT 'greet' FROM generate_series(1, {jobs})"))


def done(engine: Engine) -> int:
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


@pytest.mark.slow
def test_a_linear_history_calls_the_next_revision_when_it_likes(make_project: MakeProject, next_release: Path) -> None:
    project = make_project().init("generic", "Base.metadata")
    project.locate(THEIRS)
    project.write("alembic/versions/a1_customers.py", FIRST)
    calls = CALL.format(revision="a2", previous="a1", to=NEWEST, since="base")
    project.write("alembic/versions/a2_jobs.py", calls)
    project.alembic("upgrade", "head")

    install(project, next_release)
    project.alembic("upgrade", "head")
    assert "note" not in columns(project.database)
    calls = CALL.format(revision="a3", previous="a2", to=NEXT, since=NEWEST)
    project.write("alembic/versions/a3_notes.py", calls)
    offline = project.alembic("upgrade", "a2:a3", "--sql").out
    project.alembic("upgrade", "head")
    assert "note" in columns(project.database)
    assert "ALTER TABLE job ADD COLUMN note TEXT" in offline
    assert f"COMMENT ON TABLE job IS 'sqlalchemy-brooq: {NEXT}'" in offline
    project.alembic("downgrade", "a1")
    project.alembic("upgrade", "head")
    assert "note" in columns(project.database)

    install(project, ROOT)
    refused = project.refused("downgrade", "a1")
    assert f"unknown revision since='{NEXT}': sqlalchemy-brooq has {', '.join(REVISIONS)}" in refused


@pytest.mark.slow
def test_the_sql_of_a_first_call_creates_the_whole_table(make_project: MakeProject, next_release: Path) -> None:
    project = make_project().init("generic", "Base.metadata")
    project.locate(THEIRS)
    install(project, next_release)
    call = CALL.format(revision="a1", previous=None, to=NEXT, since="base")
    project.write("alembic/versions/a1_jobs.py", call)

    offline = project.alembic("upgrade", "head", "--sql").out

    assert "CREATE TABLE job " in offline
    assert offline.index("CREATE TABLE job ") < offline.index("ALTER TABLE job ADD COLUMN note TEXT")
