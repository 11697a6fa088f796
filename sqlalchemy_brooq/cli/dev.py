"""The ``dev`` command: an embedded PostgreSQL, a reloading worker and the dashboard."""

from __future__ import annotations

import os
import re
import secrets
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import Final

import click
from sqlalchemy import URL, Engine, NullPool, create_engine, make_url
from sqlalchemy.schema import CreateSchema

from sqlalchemy_brooq.cli.errors import CommandError, UsageError, requires_extra
from sqlalchemy_brooq.cli.logs import log_to_stderr
from sqlalchemy_brooq.cli.options import (
    URL_FILE_VARIABLE,
    URL_VARIABLE,
    Parsed,
    app_dir_option,
    log_options,
    pool_option,
)
from sqlalchemy_brooq.cli.web import DEFAULT_ADDRESS, bind_server, check_access, dashboard_banner
from sqlalchemy_brooq.config import Config
from sqlalchemy_brooq.config.fields import host_and_port, is_loopback
from sqlalchemy_brooq.db.engines import sync_engine
from sqlalchemy_brooq.db.schema import translated_schema, with_schema
from sqlalchemy_brooq.migrations import migrate
from sqlalchemy_brooq.models import JOB
from sqlalchemy_brooq.queue import Queue, queue_state
from sqlalchemy_brooq.util.platforms import IS_POSIX

DEV_URL_VARIABLE: Final = "BROOQ_DEV_URL"
"""The variable through which ``dev`` tells its worker the URL of the embedded database.

The worker checks its queue against this, and not against ``DATABASE_URL``, which the application may overwrite.
"""

_STATE_DIRECTORY: Final = Path(".brooq")
_HOST: Final = "127.0.0.1"
_PORTS: Final = range(20_000, 32_000)
"""The ports for the embedded server: below the ephemeral range, so no outgoing connection takes one between runs."""
_CONFLICTING_VARIABLES: Final = (URL_FILE_VARIABLE, "PGHOSTADDR", "PGSERVICE", "PGSSLMODE", "PGOPTIONS")
_DEMO_TARGET: Final = "sqlalchemy_brooq.demo.shop:create_live_queue"
_DEMO_DATABASE: Final = "demo"


@click.command("dev", short_help="Develop without installing PostgreSQL.")
@click.argument("target", metavar="[MODULE:QUEUE]", required=False)
@app_dir_option
@click.option(
    "--listen",
    type=Parsed("host:port", host_and_port),
    help=f"Address of the dashboard. Defaults to {DEFAULT_ADDRESS}, or to a free port if that one is taken.",
)
@click.option("--schema", metavar="NAME", help="Schema of the job table, if the application sets one.")
@pool_option
@log_options
def dev_command(
    target: str | None,
    app_dir: Path,
    listen: tuple[str, int] | None,
    schema: str | None,
    pools: Sequence[str],
    **logs: str | None,
) -> None:
    """Run an embedded PostgreSQL server, a worker that restarts on code changes, and the dashboard.

    The data is kept in .brooq/ in the current directory, and the database URL stays the same. The application receives
    it as DATABASE_URL. Only the queue's tables are created. Without MODULE:QUEUE, an example shop generates jobs.
    """
    if not IS_POSIX:
        raise UsageError("dev needs a POSIX system: on Windows, run it in WSL or a container")
    if schema and not target:
        raise UsageError("--schema requires MODULE:QUEUE")
    for name in _CONFLICTING_VARIABLES:
        os.environ.pop(name, None)

    with requires_extra("demo"):
        for module in ("flask", "waitress", "watchfiles"):
            import_module(module)

    with _lock_state_directory(), _run_postgres() as server_url:
        from sqlalchemy_brooq.cli.supervisor.parent import Supervisor

        url = server_url if target else _create_demo_database(server_url)
        engine = _migrate(url, schema or JOB.schema)
        os.environ[URL_VARIABLE] = os.environ[DEV_URL_VARIABLE] = url.render_as_string(hide_password=False)
        click.echo(f"{URL_VARIABLE}={os.environ[URL_VARIABLE]}")
        log_to_stderr(logs["log_level"], logs["log_format"])
        _start_dashboard(engine, listen)
        command = _worker_command(target or _DEMO_TARGET, listen="off", app_dir=app_dir, **logs)
        command += [f"--pool={pool}" for pool in pools]
        sys.exit(Supervisor(command, 1, watch=str(app_dir)).run())


def _worker_command(target: str, **options: object) -> list[str]:
    program = ["-P", "-m", "sqlalchemy_brooq"]
    if click.get_current_context().obj:  # as in "flask brooq dev", where only the framework can load the queue
        program = sys.orig_argv[1 : max(index for index, word in enumerate(sys.orig_argv) if word == "dev")]
    flags = [f"--{name.replace('_', '-')}={value}" for name, value in options.items() if value]
    return [sys.executable, *program, "run", target, *flags]


def prepare_dev_queue(queue: Queue, dev_url: str) -> None:
    """In a worker of ``dev``, raise `UsageError` unless *queue* uses the embedded database, and migrate its schema."""
    state = queue_state(queue)
    expected, engine = make_url(dev_url), state.database.engine
    if not (_is_same_database(engine.url, expected) and _is_same_database(state.worker_engine().url, expected)):
        click.echo(f"{URL_VARIABLE}={dev_url}", err=True)  # an error message would mask the password
        raise UsageError(f"the queue is bound to another database: create its engine from the {URL_VARIABLE} above")
    if schema := translated_schema(sync_engine(engine)):
        _migrate(expected, schema)
        click.echo(f"Note: if the dashboard shows no jobs, pass --schema {schema}", err=True)


def _is_same_database(url: URL, expected: URL) -> bool:
    return is_loopback(url.host or "") and (url.port, url.database) == (expected.port, expected.database)


@contextmanager
def _lock_state_directory() -> Iterator[None]:
    """Create ``.brooq/`` and lock it against a second ``dev`` command. The system releases the lock after a crash."""
    import fcntl

    with ExitStack() as stack:
        try:
            _STATE_DIRECTORY.mkdir(exist_ok=True)
            _STATE_DIRECTORY.chmod(0o700)
            fcntl.flock(stack.enter_context((_STATE_DIRECTORY / "lock").open("w")), fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise CommandError(f"brooq-worker dev is already running in {Path.cwd()}") from None
        except OSError as error:
            raise CommandError(f"cannot use {_STATE_DIRECTORY.absolute()}: {error.strerror}") from None
        _read_or_create(".gitignore", "*")
        yield


def _read_or_create(name: str, initial: str) -> str:
    """Return the content of a file in the state directory, which is created with *initial* on first use."""
    path = _STATE_DIRECTORY / name
    if not path.exists() or not path.stat().st_size:
        path.write_text(f"{initial}\n")
    return path.read_text().strip()


@contextmanager
def _run_postgres() -> Iterator[URL]:
    from sqlalchemy_brooq.db.embedded import EmbeddedPostgres, PostgresUnavailable

    # TCP, because many tools and settings libraries reject the URL of a Unix socket.
    initial = f"postgresql+psycopg://postgres:{secrets.token_hex(16)}@{_HOST}:{secrets.choice(_PORTS)}/postgres"
    url = make_url(_read_or_create("url", initial))
    settings, data = {"listen_addresses": _HOST}, _STATE_DIRECTORY / "data"
    _require_password(url, data)
    try:
        with EmbeddedPostgres(settings=settings, port=url.port or 5432, data_directory=data, password=url.password):
            yield url
    except PostgresUnavailable as error:
        if "could not bind" in str(error):
            raise UsageError(f"port {url.port} is in use: free it, or change it in {_STATE_DIRECTORY}/url") from None
        raise


def _require_password(url: URL, data: Path) -> None:
    """Raise `UsageError` if the embedded server would accept TCP connections without a password.

    Any local user could then connect as the superuser, and run shell commands as the user who started ``dev``.
    """
    if not url.password:
        raise UsageError(
            f"{_STATE_DIRECTORY}/url has no password: restore it, or delete {_STATE_DIRECTORY} to start over"
        )
    rules = data / "pg_hba.conf"
    if rules.exists() and re.search(r"^\s*host[^#\n]*\strust\b", rules.read_text(), re.MULTILINE):
        raise UsageError(f"{rules} allows TCP connections without a password: delete {_STATE_DIRECTORY} to start over")


def _create_demo_database(url: URL) -> URL:
    """Create a separate database for the example shop, so that its tables stay out of the user's; return its URL."""
    with create_engine(url, poolclass=NullPool, isolation_level="AUTOCOMMIT").connect() as connection:
        if _DEMO_DATABASE not in connection.exec_driver_sql("SELECT datname FROM pg_database").scalars():
            connection.exec_driver_sql(f"CREATE DATABASE {_DEMO_DATABASE}")
    return url.set(database=_DEMO_DATABASE)


def _migrate(url: URL, schema: str | None) -> Engine:
    engine = create_engine(url)
    if schema:
        with engine.begin() as connection:
            connection.execute(CreateSchema(schema, if_not_exists=True))
    engine = with_schema(engine, schema)
    migrate(engine)
    engine.dispose()
    return engine


def _start_dashboard(engine: Engine, listen: tuple[str, int] | None) -> None:
    from sqlalchemy_brooq.web import create_app
    from sqlalchemy_brooq.web.auth import LoopbackToken

    config = Config.from_env()
    token = config.api_token or _read_or_create("token", secrets.token_hex(16))
    host, port = listen or host_and_port(DEFAULT_ADDRESS)
    check_access(host, replace(config, api_token=token))
    app = create_app(engine, token=LoopbackToken(token))
    try:
        server = bind_server(app, host, port)
    except UsageError:
        if listen:
            raise
        server = bind_server(app, host, 0)
    threading.Thread(target=server.run, name="brooq-dashboard", daemon=True).start()
    click.echo(
        f"{dashboard_banner(server)}\nsign in with the token {'in QUEUE_API_TOKEN' if config.api_token else token}"
    )
