"""Starts a worker in the test's process as if a supervisor or ``run --burst`` had started it."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.worker.options import RunOptions


def start_with(queue: brooq.Queue, **options: Any) -> None:
    """Start *queue* with the given `RunOptions`."""
    with patch("sqlalchemy_brooq.runtime.lifecycle.RunOptions", lambda: RunOptions(**options)):
        queue.start()
