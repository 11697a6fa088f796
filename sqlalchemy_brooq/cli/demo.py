"""``brooq-worker demo``: runs `sqlalchemy_brooq.demo`, if its requirements are installed."""

from __future__ import annotations

import click

from sqlalchemy_brooq.cli.errors import Failed, explained, first_line
from sqlalchemy_brooq.cli.settings import database_url


@click.command("demo", short_help="Watch a small shop process its jobs.")
@click.option(
    "--database-url",
    metavar="URL",
    help="Use this PostgreSQL, in a separate schema, instead of an embedded one.",
)
@click.option("--seed", type=int, metavar="N", help="Choose other orders; the same number repeats the same orders.")
@click.pass_context
def demo_command(context: click.Context, database_url: str | None, seed: int | None) -> None:
    """Start a PostgreSQL and a small shop that enqueues jobs in its transactions, and show what happens.

    Two worker processes run the jobs, and one of them is killed. The demo takes less than a minute and leaves nothing
    behind.

    It ignores DATABASE_URL, so that it never changes a database by accident.
    """
    with explained():
        context.exit(_run(database_url, seed))


def _run(option: str | None, seed: int | None) -> int:
    url = None if option is None else database_url(option).render_as_string(hide_password=False)
    try:
        from sqlalchemy_brooq.demo.shop import run_demo
    except ImportError as error:
        raise Failed(
            f"the demo needs more than a worker does ({first_line(error)}): "
            "pip install 'sqlalchemy-brooq[demo]', then try again"
        ) from None
    return run_demo(url) if seed is None else run_demo(url, seed=seed)
