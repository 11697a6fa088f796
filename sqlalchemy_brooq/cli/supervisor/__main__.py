"""The supervisor's program, ``python -P .../supervisor/__main__.py ORDERS``. It replaces ``brooq-worker run``."""

from __future__ import annotations

import json
import logging
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final, Self

if TYPE_CHECKING:
    from sqlalchemy_brooq.cli.supervisor.channel import Record
    from sqlalchemy_brooq.telemetry.server import HealthServer

REFUSED: Final = 2


def _stay_small() -> None:
    """Allow imports of this package's modules without running ``sqlalchemy_brooq/__init__.py``, which imports
    SQLAlchemy.
    """
    for name, depth in (("sqlalchemy_brooq", 2), ("sqlalchemy_brooq.cli", 1)):
        package = sys.modules[name] = ModuleType(name)
        package.__path__ = [str(Path(__file__).parents[depth])]


def _fill_standard_streams() -> None:
    """Open ``/dev/null`` in place of closed standard streams.

    Otherwise a socket could get the number of stdout, and ``print`` would write to it.
    """
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)  # it gets the lowest free number, this one


def main(orders: Mapping[str, Any]) -> int:
    """Run the workers until they are stopped, and return the exit code.

    Args:
        orders: ``command`` and ``processes``; and ``log`` with ``level`` and ``text``, the format of a line, which is
            ``None`` for JSON.
    """
    from sqlalchemy_brooq.cli.supervisor.pool import Refusal

    _log_as(**orders["log"])
    try:
        with Supervisor(orders) as supervisor:
            return supervisor.run()
    except Refusal as refusal:
        print(f"Error: {refusal}", file=sys.stderr)
        return REFUSED


def _log_as(level: str, text: str | None) -> None:
    logging.basicConfig(level=level)
    for handler in logging.getLogger().handlers:
        handler.setFormatter(_JsonFormatter() if text is None else logging.Formatter(text))


class _JsonFormatter(logging.Formatter):
    """Formats each record as a JSON object, like the workers' log."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the formatted record."""
        line = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(),
            "level": record.levelname,
            "logger": record.name,
            "message": record.getMessage(),
        }
        return json.dumps(line)


class Supervisor:
    """The workers and the HTTP server for them. The server starts as soon as the first worker has reported the
    address.
    """

    def __init__(self, orders: Mapping[str, Any]) -> None:
        from sqlalchemy_brooq.cli.supervisor.metrics import Totals
        from sqlalchemy_brooq.cli.supervisor.pool import Crew

        self._totals = Totals()
        self._server: HealthServer | None = None
        self._crew = Crew(
            orders["processes"],
            orders["command"],
            os.environ,
            totals=self._totals,
            prepare=self._prepare,
            announce=self._announce,
        )
        self.run = self._crew.run

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._server is not None:
            self._server.close()

    def _prepare(self, settings: Record) -> None:
        from sqlalchemy_brooq.cli.supervisor.health import crew_app
        from sqlalchemy_brooq.cli.supervisor.pool import Refusal
        from sqlalchemy_brooq.telemetry.server import HealthServer, ServiceError

        if settings["listen"] is None:
            return
        app = crew_app(self._crew.places, self._totals, settings["token"])
        try:
            self._server = HealthServer(app, *settings["listen"])
        except ServiceError as error:
            raise Refusal(str(error)) from None
        self._server.start()

    def _announce(self, ready: Sequence[Record]) -> None:
        topics = ", ".join(ready[0]["topics"])
        slots = sum(readiness["slots"] for readiness in ready)
        where = "no health address" if self._server is None else f"health at {self._server.url}/healthz"
        try:
            print(f"{len(ready)} processes serve {topics} in {slots} slots; {where}", flush=True)
        except OSError:  # nobody reads it: no reason not to work
            sys.stdout = open(os.devnull, "w")  # noqa: SIM115, PTH123 - it lives as long as the process


if __name__ == "__main__":
    # Until `signals` hears it: no traceback of what is being imported.
    signal.signal(signal.SIGINT, lambda *_: os._exit(128 + signal.SIGINT))
    _stay_small()
    _fill_standard_streams()
    sys.exit(main(json.loads(sys.argv[1])))
