"""`upgrade` and `downgrade` of the table ``job`` within a revision of the application's own."""

from __future__ import annotations

from collections.abc import Iterator
from types import ModuleType
from typing import TYPE_CHECKING, Final

from sqlalchemy_brooq.db.schema import REVISIONS, SchemaStatus
from sqlalchemy_brooq.errors import ConfigError
from sqlalchemy_brooq.migrations.helpers import Op, schema_option, state_in

# The shipped revisions: their names, their order and their files. Nothing here connects to a database.


if TYPE_CHECKING:
    from alembic.config import Config

BASE: Final = "base"
"""Alembic's name for the state before the first revision."""
HEAD: Final = "head"


def alembic_config() -> Config:
    """Return the alembic configuration for this package's environment, with all of its revisions."""
    from alembic.config import Config

    config = Config()
    config.set_main_option("script_location", "sqlalchemy_brooq:migrations")
    config.set_main_option("recursive_version_locations", "true")
    return config


def target(to: str) -> str:
    """Return the revision that *to* refers to, or ``"base"``.

    Raises:
        ConfigError: There is no such revision.
    """
    if to == HEAD:
        return REVISIONS[-1]
    if to == BASE or to in REVISIONS:
        return to
    raise ConfigError([f"{to!r} is no revision of this version: {HEAD}, {', '.join(REVISIONS)} or {BASE}"])


def rank(revision: str | None) -> int:
    """Return the position of *revision*, from 0; -1 for base and for unknown revisions."""
    return REVISIONS.index(revision) if revision in REVISIONS else -1


def modules(since: str | None, to: str | None) -> Iterator[ModuleType]:
    """Load and yield the modules of the revisions after *since* up to and including *to*. ``None`` means base."""
    from alembic.script import ScriptDirectory

    scripts = ScriptDirectory.from_config(alembic_config())
    for revision in REVISIONS[rank(since) + 1 : rank(to) + 1]:
        script = scripts.get_revision(revision)
        yield script.module


if TYPE_CHECKING:
    from alembic.util import CommandError


def upgrade(op: Op, to: str = "brooq0001", since: str | None = None) -> None:
    """Upgrade the table ``job`` to the revision *to*, as a part of your own alembic revision.

    With alembic's ``--sql``, the database can't be read, so *since* is required, unless *to* is the first revision.

    Args:
        op: Alembic's ``op``.
        to: The name of the revision to reach. ``"head"`` is refused, because your revision must always do the same.
        since: The table's revision before, or ``"base"`` if there is no table; it is compared with the database. By
            default the revision that is found there.

    Raises:
        alembic.util.CommandError: There is no such revision, or the table isn't this library's or has another revision.
    """
    _known("to", to)
    start = _start(op, to, since)
    if rank(start) > rank(to):
        raise _error(f"the table job is of revision {start}, which is newer than {to}: use downgrade(op, to={to!r})")
    for module in modules(start, to):
        _lend(module, op).upgrade()


def downgrade(op: Op, to: str | None = None, since: str = "brooq0001") -> None:
    """Undo an `upgrade`, in the ``downgrade()`` function of the revision that called it.

    Args:
        op: Alembic's ``op``.
        to: The revision to return to. ``None`` drops the table with all jobs.
        since: The table's revision before; it is compared with the database.

    Raises:
        alembic.util.CommandError: There is no such revision, or the table isn't this library's or doesn't have the
            revision *since*.
    """
    _known("since", since)
    end = None if to in (None, BASE) else to
    if end is not None:
        _known("to", end)
    _start(op, since, since)
    if rank(end) >= rank(since):
        raise _error(f"downgrade(op, to={end!r}, since={since!r}) leads nowhere: {since} is not newer")
    for module in reversed(list(modules(end, since))):
        _lend(module, op).downgrade()


def _start(op: Op, to: str, since: str | None) -> str | None:
    """Return the table's present revision, or ``None`` if there is no table."""
    given = None if since in (None, BASE) else since
    if given is not None:
        _known("since", given)
    if op.get_context().as_sql:
        if since is None and to != REVISIONS[0]:
            before = REVISIONS[REVISIONS.index(to) - 1]
            raise _error(
                f"with --sql nothing can be read: say upgrade(op, to={to!r}, since='{BASE}') if this creates the table "
                f"job, or since='{before}' if the table exists and is of that revision"
            )
        return given
    state = state_in(op.get_bind(), schema_option(op.get_context()))
    if state.verdict in (SchemaStatus.FOREIGN, SchemaStatus.NEWER):
        raise _error(str(state.problem))
    if since is not None and state.revision != given:
        raise _error(f"{state.found}, but since={since!r} says otherwise: something else changed it")
    return state.revision


def _known(name: str, revision: str) -> None:
    if revision not in REVISIONS:
        known = ", ".join(REVISIONS)
        raise _error(f"{name}={revision!r} is no revision of this version of sqlalchemy-brooq: it knows {known}")


def _lend(module: ModuleType, op: Op) -> ModuleType:
    """Let *module* use *op*, which may differ from alembic's global one that the module has imported."""
    vars(module)["op"] = op
    return module


def _error(text: str) -> CommandError:
    from alembic.util import CommandError

    return CommandError(text)
