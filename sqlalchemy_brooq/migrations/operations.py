"""Upgrade and downgrade the job table from inside one of the application's alembic revisions."""

from __future__ import annotations

from types import ModuleType
from typing import TYPE_CHECKING, Final

from sqlalchemy_brooq.db.schema import REVISIONS, VERSIONS, SchemaStatus, version_location
from sqlalchemy_brooq.migrations.helpers import Op, command_error, is_skipped, read_state

if TYPE_CHECKING:
    from alembic.config import Config

BASE: Final = "base"
"""Alembic's name for the state before the first revision."""
HEAD: Final = "head"


# ty does not accept a module for a protocol with methods.
def upgrade(op: Op | ModuleType, to: str, since: str | None = None) -> None:
    """Upgrade the library's tables to the revision *to*, as part of your own alembic revision.

    With alembic's ``--sql``, the database can't be read, so pass *since* if the tables already exist.
    On a database other than PostgreSQL, this and `downgrade` only log a warning.

    Args:
        op: Alembic's ``op``.
        to: The name of the revision to reach. ``"head"`` is rejected, because its meaning changes between releases.
        since: The table's current revision, or ``"base"`` if there is no table; it is compared with the database. By
            default the revision that is found there.

    Raises:
        alembic.util.CommandError: There is no such revision, or the table isn't this library's or has another revision.
    """
    _validate_revision("to", to)
    if is_skipped(op.get_context()):
        return
    if op.get_context().as_sql and since is None and version_location(to) != VERSIONS:
        raise command_error(
            f"--sql cannot read the current revision: call upgrade(op, to={to!r}, since='{BASE}') to create the table, "
            f"or pass since='{REVISIONS[revision_index(to) - 1]}' to upgrade it from that revision"
        )
    current = _current_revision(op, since)
    if revision_index(current) > revision_index(to):
        raise command_error(f"table job is at revision {current}, newer than {to}: use downgrade(op, to={to!r})")
    for module in _load_revisions(op, current, to):
        module.upgrade()


def downgrade(op: Op | ModuleType, to: str | None = None, since: str | None = None) -> None:
    """Undo an `upgrade`, in the ``downgrade()`` function of the revision that called it.

    Args:
        op: Alembic's ``op``.
        to: The revision to return to. ``None`` drops the table with all jobs.
        since: The table's current revision; it is compared with the database. By default the revision that is found
            there. With alembic's ``--sql``, it is required.

    Raises:
        alembic.util.CommandError: There is no such revision, or the table isn't this library's or doesn't have the
            revision *since*.
    """
    _validate_revision("since", since, None)
    _validate_revision("to", to, None, BASE)
    if since is not None and revision_index(to) >= revision_index(since):
        raise command_error(f"to={to!r} must be older than since={since!r}")
    if is_skipped(op.get_context()):
        return
    if op.get_context().as_sql and since is None:
        raise command_error(f"--sql cannot read the current revision: pass it, such as since={REVISIONS[-1]!r}")
    current = _current_revision(op, since)
    if current is None:
        raise command_error("there is no table job to downgrade")
    if revision_index(current) < revision_index(to):
        raise command_error(f"table job is at revision {current}, older than {to}: use upgrade(op, to={to!r})")
    for module in reversed(_load_revisions(op, to, current)):
        module.downgrade()


def alembic_config(**attributes: object) -> Config:
    """Return the configuration of this package's alembic environment, with *attributes* for its ``env.py``."""
    from alembic.config import Config

    config = Config(attributes=attributes)
    config.set_main_option("script_location", "sqlalchemy_brooq:migrations")
    config.set_main_option("recursive_version_locations", "true")
    return config


def revision_index(revision: str | None) -> int:
    """Return the position of *revision*, starting at 0; -1 for base and for unknown revisions."""
    return REVISIONS.index(revision) if revision in REVISIONS else -1


def _validate_revision(argument: str, revision: str | None, *also_allowed: str | None) -> None:
    if revision not in (*REVISIONS, *also_allowed):
        raise command_error(f"unknown revision {argument}={revision!r}: sqlalchemy-brooq has {', '.join(REVISIONS)}")


def _current_revision(op: Op, since: str | None) -> str | None:
    """Return the table's revision, or ``None`` if there is no table. It must match *since*, if that is given."""
    _validate_revision("since", since, None, BASE)
    expected = None if since == BASE else since
    if op.get_context().as_sql:
        return expected
    state = read_state(op)
    if state.status in (SchemaStatus.FOREIGN, SchemaStatus.NEWER):
        raise command_error(str(state.mismatch))
    if since is not None and state.revision != expected:
        raise command_error(f"{state.found}, which does not match since={since!r}")
    return state.revision


def _load_revisions(op: Op, after: str | None, through: str | None) -> list[ModuleType]:
    """Load the modules of a range of revisions, oldest first."""
    from alembic.script import ScriptDirectory

    scripts = ScriptDirectory.from_config(alembic_config())
    revisions = REVISIONS[revision_index(after) + 1 : revision_index(through) + 1]
    modules = [scripts.get_revision(revision).module for revision in revisions]
    for module in modules:
        vars(module)["op"] = op  # the caller's may differ from the global one that the module imported
    return modules
