"""Acts on the queue while it is under load, and retries through outages."""

from __future__ import annotations

import threading
from contextlib import suppress
from typing import Final

from sqlalchemy import Engine

from tests.chaos.workflows import send_messages
from tests.support.host import OUTAGE_ERRORS

INTERVAL: Final = 0.1


class Operator:
    """Sends messages from a background thread."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="operator")

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stopping.wait(INTERVAL):
            with suppress(*OUTAGE_ERRORS):
                send_messages(self._engine)
