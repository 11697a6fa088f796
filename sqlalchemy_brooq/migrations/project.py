"""Add a revision to the application's alembic project, for ``brooq-worker init``.

The project's ``env.py`` is never run, so no database is needed.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from typing import Final
from uuid import uuid4

from alembic.config import Config
from alembic.script import Script, ScriptDirectory
from alembic.util import CommandError

from sqlalchemy_brooq.db.schema import REVISIONS, VERSIONS, version_location
from sqlalchemy_brooq.models import REVISION
from sqlalchemy_brooq.util.compat import resolve_version_location

REVISION_TEXT: Final = f"""\
import sqlalchemy_brooq as brooq
from alembic import op

PREVIOUS = "base"  # or the revision that your project already has, such as "{REVISIONS[-2]}"


def upgrade():
    brooq.migrations.upgrade(op, to="{REVISION}", since=PREVIOUS if op.get_context().as_sql else None)


def downgrade():
    brooq.migrations.downgrade(op, to=PREVIOUS, since="{REVISION}")"""
"""The code to paste into a revision, for a project that configures alembic in Python."""


class NoScriptLocationError(CommandError):
    """The configuration does not say where the revisions are, as in a file that has only named sections."""


def find_config() -> Path | None:
    """Return the alembic configuration file in the current directory, or else the only one in its subdirectories."""
    if Path("alembic.ini").exists():
        return Path("alembic.ini")
    if Config(toml_file="pyproject.toml").get_alembic_option("script_location"):
        return Path("pyproject.toml")
    paths = sorted(Path().glob("*/alembic.ini"))
    if len(paths) > 1:
        raise CommandError(f"found {' and '.join(map(str, paths))}: choose one with -c")
    return paths[0] if paths else None


def add_revision(config_file: Path) -> bool:
    """Write a revision that brings the project up to `REVISION`. Return False if it has one already."""
    config_file = config_file.resolve()
    ini, toml = config_file, config_file.with_name("pyproject.toml")
    if config_file.suffix == ".toml":
        ini, toml = config_file.with_name("alembic.ini"), config_file
    config = Config(ini if ini.exists() else None, toml if toml.exists() else Path.cwd() / toml.name)
    if not config.get_alembic_option("script_location"):
        if not config_file.with_name("env.py").exists():
            raise NoScriptLocationError(f"{config_file.name} has no script_location in its alembic section")
        config.set_main_option("script_location", config_file.parent.name)  # Flask-Migrate sets it at run time

    # Relative paths start from wherever the project runs alembic, so look for the directory in which they exist.
    paths = [f"{config.get_alembic_option('script_location')}/env.py", *(config.get_version_locations_list() or ())]
    paths += config.get_prepend_sys_paths_list() or ()
    root = max([*config_file.parents, Path.cwd()], key=lambda start: sum((start / path).exists() for path in paths))
    sys.path += [str(root), str(Path.cwd())]  # revisions may import the application
    with chdir(root):
        scripts = ScriptDirectory.from_config(config)
        own = [script for script in scripts.walk_revisions() if script.revision not in REVISIONS]
        if _newest_mentioned(own) == REVISION:
            return False
        upgrades, downgrades = _function_bodies(scripts)
        directory = _version_path(scripts, [script for script in own if script.is_head])
        with _report_written_revision(directory):
            scripts.generate_revision(
                uuid4().hex[-12:],  # like alembic's own
                f"sqlalchemy-brooq {REVISION}",
                head=scripts.get_heads() or None,  # merges the library's branch, if version_locations lists it
                version_path=directory,
                config=config,
                imports="",
                upgrades=upgrades,
                downgrades=downgrades,
            )
    return True


@contextmanager
def _report_written_revision(directory: Path) -> Iterator[None]:
    """Name the new file in *directory* if the block fails after writing it, as when a post-write hook raises."""
    before = set(directory.rglob("*.py"))
    try:
        yield
    except Exception as error:
        if not (written := set(directory.rglob("*.py")) - before):
            raise
        reason = f"{type(error).__name__}: {error}".partition("\n")[0]
        raise CommandError(
            f"the revision was written to {min(written).resolve()}, but alembic then failed to run a post-write hook"
            f" or to import the file ({reason}): check the file and apply it as usual,"
            " or delete it, fix the cause and run this command again"
        ) from error


def _newest_mentioned(scripts: list[Script]) -> str | None:
    """Return the library's newest revision that occurs as a string in *scripts*: in a call, a merge or a constant."""
    nodes = (node for script in scripts for node in ast.walk(ast.parse(Path(script.path).read_bytes())))
    constants = {node.value for node in nodes if isinstance(node, ast.Constant)}
    return max((revision for revision in REVISIONS if revision in constants), default=None)


def _version_path(scripts: ScriptDirectory, heads: list[Script]) -> Path:
    """Return the version location of the project's head, or its first one if it has no revisions."""
    default = Path(scripts.dir, "versions")
    if len(heads) > 1:
        names = " ".join(sorted(head.revision for head in heads))
        raise CommandError(f"the project has multiple heads: run `alembic merge {names}` first")
    if not heads and any(default.glob("[!_]*.py")):
        raise CommandError(f"alembic cannot find the revisions in {default}: fix version_locations or path_separator")
    for location in scripts.version_locations or [str(default)]:
        path = resolve_version_location(location)
        real = path.resolve()
        if Path(__file__).resolve().parent in real.parents or {"site-packages", "dist-packages"} & set(real.parts):
            continue
        if all(real in Path(head.path).resolve().parents for head in heads):
            path.mkdir(parents=True, exist_ok=True)  # git does not keep an empty directory
            return path
    raise CommandError("cannot write into an installed package: fix script_location or version_locations")


def _function_bodies(scripts: ScriptDirectory) -> tuple[str, str]:
    """Return the code for the revision's ``upgrade()`` and ``downgrade()``."""
    since = _newest_mentioned(list(scripts.walk_revisions()))
    if since == REVISION:
        return "pass", "pass"
    arguments, previous = f'op, to="{REVISION}"', since or "base"
    if since or version_location(REVISION) != VERSIONS:
        # Only --sql has to be told. A real database may be further along, thanks to `migrate` or `dev`.
        arguments += f', since="{previous}" if op.get_context().as_sql else None'
    template = Path(scripts.dir, "script.py.mako")
    if not {b"upgrades", b"downgrades"} <= set(re.findall(rb"\w+", template.read_bytes())):
        raise CommandError(
            f"{template} lacks ${{upgrades}} or ${{downgrades}}: "
            f"write a revision that calls brooq.migrations.upgrade({arguments})"
        )
    prefix = "import sqlalchemy_brooq as brooq\n\n    brooq.migrations"  # a custom template may lack ${imports}
    return f"{prefix}.upgrade({arguments})", f'{prefix}.downgrade(op, to="{previous}", since="{REVISION}")'
