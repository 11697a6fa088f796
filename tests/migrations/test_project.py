"""``brooq-worker init`` in the layouts of real alembic projects, and autogenerate beside the job table."""

from __future__ import annotations

import importlib
import shutil
from pathlib import Path
from typing import Any

import pytest
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy import Engine, MetaData

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.db.schema import VERSIONS
from sqlalchemy_brooq.migrations import migrate
from tests.support.alembic_chains import CUSTOMER, Chain, customer_metadata
from tests.support.alembic_projects import NEWEST, Project, run_alembic
from tests.support.catalogs import LIBRARY_TABLES, tables
from tests.support.commands import invoke
from tests.support.migration_steps import SETUP_HINTS, assert_check_fails, detect_changes, init, revision
from tests.support.processes import ROOT

INI = "[alembic]\npath_separator = newline\n"
TOML = "[tool.alembic]\nscript_location = 'db'"
RELATIVE = f"{INI}script_location = db\n"
MERGED = f"version_locations =\n {VERSIONS}\n %(script_location)s/versions"


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def create_environment(directory: Path) -> None:
    write(directory / "env.py", "raise ConnectionError('there is no database')")
    shutil.copy(ROOT / "alembic/script.py.mako", directory)


@pytest.mark.parametrize(
    "template", ["generic", *(pytest.param(name, marks=pytest.mark.extended) for name in ("async", "pyproject"))]
)
def test_revision_upgrades_and_downgrades(project: Project, empty_engine: Engine, template: str) -> None:
    project.init(template)
    project.autogenerate("customers")

    assert f'upgrade(op, to="{NEWEST}", since=' in init(project.directory).read_text()

    assert "No new upgrade operations" in project.alembic("upgrade head", "check")
    assert tables(empty_engine) > LIBRARY_TABLES
    project.alembic("downgrade -1")
    assert tables(empty_engine) == {"customer", "alembic_version"}


@pytest.mark.parametrize("migrated", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_only_missing_step_is_added(project: Project, empty_engine: Engine, migrated: bool) -> None:
    project.init()
    project.write("alembic/versions/a1.py", revision("a1", upgrade="migrations.upgrade(op, 'brooq0001')"))
    migrate(empty_engine, to="brooq0001")
    project.alembic("upgrade head")
    if migrated:
        migrate(empty_engine)

    init(project.directory)

    assert "CREATE TABLE job " not in project.alembic("upgrade a1:head --sql", "upgrade head")
    assert tables(empty_engine) > LIBRARY_TABLES
    project.alembic("downgrade -1")
    assert tables(empty_engine) & LIBRARY_TABLES == {"job"}


@pytest.mark.parametrize(
    ("file", "content", "versions"),
    [
        ("alembic.ini", RELATIVE, "db/versions"),
        ("pyproject.toml", TOML, "db/versions"),
        ("db/alembic.ini", INI, "db/versions"),
        ("db/alembic.ini", INI + MERGED, "db/versions"),
        ("conf/alembic.ini", RELATIVE, "db/versions"),
        ("db/alembic.ini", f"{INI}script_location = %(here)s\nversion_locations = old\n new", "new"),
    ],
    ids=["ini", "toml", "flask", "flask merged", "ini in a subdirectory", "version_locations"],
)
@pytest.mark.parametrize("elsewhere", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_layout(tmp_path: Path, file: str, content: str, versions: str, elsewhere: bool) -> None:
    root = tmp_path / "backend"
    create_environment(root / "db")
    write(root / file, content)
    write(root / "column_types.py", "")
    write(root / versions / "a1.py", f"import column_types  # not yet '{NEWEST}'\n{revision('a1')}")

    added = init(tmp_path, "-c", f"backend/{file}") if elsewhere else init(root)

    assert added.parent == root / versions
    assert "'a1'" in added.read_text()


@pytest.mark.extended
@pytest.mark.parametrize(("package", "location"), [("init_a", "%(here)s/../src/init_a/db"), ("init_b", "init_b:db")])
def test_prepend_sys_path_is_relative_to_working_directory(tmp_path: Path, package: str, location: str) -> None:
    scripts = tmp_path / "src" / package / "db"
    create_environment(scripts)
    write(scripts.parent / "__init__.py", "")
    write(scripts / "versions/a1.py", f"import {package}\n{revision('a1')}")
    write(tmp_path / "conf/alembic.ini", f"{INI}script_location = {location}\nprepend_sys_path = src")
    importlib.invalidate_caches()  # "src" may be cached as the directory of an earlier test

    assert init(tmp_path, "-c", "conf/alembic.ini").parent == scripts / "versions"


def test_pyproject_in_working_directory_is_read_with_ini_elsewhere(tmp_path: Path) -> None:
    create_environment(tmp_path / "db")
    write(tmp_path / "pyproject.toml", TOML)
    write(tmp_path / "conf/alembic.ini", INI)

    assert init(tmp_path, "-c", "conf/alembic.ini").parent == tmp_path / "db/versions"


@pytest.mark.parametrize(("file", "option"), [("alembic.ini", ""), ("conf/alembic.ini", " -c conf/alembic.ini")])
def test_next_command_names_discovered_configuration(tmp_path: Path, file: str, option: str) -> None:
    create_environment(tmp_path / "db")
    write(tmp_path / file, RELATIVE)

    assert f"`alembic{option} upgrade head`" in invoke("init", url=None, cwd=tmp_path).out


@pytest.mark.parametrize("options", ["", MERGED], ids=["called", "merged"])
def test_project_without_revisions(tmp_path: Path, options: str) -> None:
    create_environment(tmp_path / "db")
    write(tmp_path / "other.ini", RELATIVE + options)

    assert init(tmp_path, ALEMBIC_CONFIG="other.ini").parent == tmp_path / "db/versions"


def test_template_file_name_and_hooks_are_used(tmp_path: Path) -> None:
    create_environment(tmp_path / "db")
    template = tmp_path / "db/script.py.mako"
    write(template, f"# Copyright\n{template.read_text()}")
    hook = "write_hooks.register('sign')(lambda path, _: Path(path).write_text(Path(path).read_text() + '# signed'))"
    imports = "from pathlib import Path\nfrom alembic.script import write_hooks\n"
    write(tmp_path / "db/versions/a1.py", imports + revision("a1") + hook)
    options = "file_template = x_%%(slug)s\n[post_write_hooks]\nhooks = sign\nsign.type = sign"
    write(tmp_path / "alembic.ini", RELATIVE + options)

    added = init(tmp_path)

    assert added.name == f"x_sqlalchemy_brooq_{NEWEST}.py"
    assert added.read_text().startswith("# Copyright")
    assert added.read_text().endswith("# signed")


@pytest.mark.parametrize(
    ("options", "files", "message"),
    [
        ("", {"db/versions/a1.py": revision("a1"), "db/versions/b1.py": revision("b1")}, "`alembic merge a1 b1`"),
        ("", {"db/versions/a1.py": "import not_installed"}, "ModuleNotFoundError: No module named 'not_installed'"),
        (f"version_locations = typo\n {VERSIONS}", {"db/versions/a1.py": revision("a1")}, "cannot find"),
        (f"version_locations = {VERSIONS}", {}, "installed package"),
        ("version_locations = site-packages/x", {"site-packages/x/a1.py": revision("a1")}, "installed package"),
    ],
    ids=["two heads", "import error", "wrong location", "only the library", "installed head"],
)
def test_error_writes_nothing(tmp_path: Path, options: str, files: dict[str, str], message: str) -> None:
    create_environment(tmp_path / "db")
    for name, text in {"alembic.ini": RELATIVE + options, **files}.items():
        write(tmp_path / name, text)
    before = set(tmp_path.rglob("*.py"))

    result = invoke("init", cwd=tmp_path)

    assert result.code == 1
    assert message in result.error
    assert set(tmp_path.rglob("*.py")) == before


@pytest.mark.parametrize(
    "hook",
    [
        "console_scripts\nlint.entrypoint = not_installed",
        pytest.param("exec\nlint.executable = not_installed", marks=pytest.mark.extended),
    ],
    ids=["alembic's error", "other error"],
)
def test_failed_hook_names_the_written_revision(tmp_path: Path, hook: str) -> None:
    create_environment(tmp_path / "db")
    write(tmp_path / "alembic.ini", f"{RELATIVE}[post_write_hooks]\nhooks = lint\nlint.type = {hook}")

    result = invoke("init", cwd=tmp_path)

    (added,) = tmp_path.glob("db/versions/*.py")
    assert result.code == 1
    assert f"was written to {added.resolve()}" in result.err
    assert "not_installed" in result.err


def test_multidb_template_is_rejected(tmp_path: Path) -> None:
    run_alembic("init --template multidb db", tmp_path)

    assert "write a revision that calls" in invoke("init", cwd=tmp_path).error


def test_missing_or_ambiguous_configuration(tmp_path: Path) -> None:
    write(tmp_path / "pyproject.toml", "[project]")
    assert "`brooq-worker migrate`" in invoke("init", cwd=tmp_path).err

    write(tmp_path / "a/alembic.ini", INI)
    write(tmp_path / "b/alembic.ini", INI)
    assert "found a/alembic.ini and b/alembic.ini" in invoke("init", cwd=tmp_path).error


def test_no_changes_after_migrate(tmp_path: Path, empty_engine: Engine, protection: dict[str, Any]) -> None:
    migrate(empty_engine)
    options = {"target_metadata": customer_metadata(), **protection}
    chain = Chain(tmp_path / "chain", empty_engine, CUSTOMER, locations=(), options=options)
    chain.upgrade()

    assert detect_changes(chain) == []


@pytest.mark.extended
def test_missing_table_is_error(tmp_path: Path, empty_engine: Engine, protection: dict[str, Any]) -> None:
    options = {"target_metadata": [brooq.metadata, customer_metadata()], **protection}
    chain = Chain(tmp_path / "chain", empty_engine, CUSTOMER, locations=(), options=options)
    chain.upgrade()

    assert_check_fails(chain, "there is no table job", *SETUP_HINTS)


@pytest.mark.parametrize("text", ["[shop]\nscript_location = db\n", f"{INI}[shop]\nscript_location = db\n"])
def test_named_sections_get_the_code_to_paste(tmp_path: Path, text: str) -> None:
    write(tmp_path / "alembic.ini", text)

    assert "brooq.migrations.upgrade(op" in invoke("init", cwd=tmp_path).err


@pytest.mark.parametrize("targets", [[MetaData()], [brooq.metadata]], ids=["no brooq", "brooq"])
def test_tables_without_comments_are_not_dropped(engine: Engine, targets: Any) -> None:
    with engine.begin() as connection:
        connection.exec_driver_sql("COMMENT ON TABLE job IS NULL")

        assert compare_metadata(MigrationContext.configure(connection), targets) == []
