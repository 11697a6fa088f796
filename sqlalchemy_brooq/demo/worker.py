"""A worker process of the shop: ``python -m sqlalchemy_brooq.demo.worker``, started by `crew`.

It logs to stdout, and ends when its parent ends.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
from typing import Final

from sqlalchemy import make_url

from sqlalchemy_brooq.demo import programs
from sqlalchemy_brooq.demo.handlers import build_queue, shop_engine

READY: Final = "ready "
"""The beginning of the line that says that the worker runs, followed by its identity."""


def main() -> int:
    """Run the worker until SIGTERM. Return 0 if all handlers have ended and all outcomes were written, otherwise 1."""
    logging.raiseExceptions = False  # once nobody reads the log, nobody wants to hear of that either
    logging.basicConfig(stream=sys.stdout, format="%(levelname)s %(message)s", level=logging.INFO)
    orders = programs.read_orders()
    threading.Thread(target=_end_with_parent, daemon=True).start()
    engine = shop_engine(make_url(orders["url"]))
    queue = build_queue(engine)

    def ready() -> None:
        health = queue.health()
        print(f"{READY}{health.worker if health else ''}", flush=True)

    report = queue.run(ready=ready)
    queue.close()
    engine.dispose()
    return 0 if report.clean else 1


def _end_with_parent() -> None:
    """End the process as soon as the parent has ended."""
    programs.await_release()
    os._exit(1)


if __name__ == "__main__":
    sys.exit(main())
