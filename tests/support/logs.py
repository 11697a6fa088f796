"""The events in a worker's log."""

from __future__ import annotations

from typing import Any

import pytest


def logged_events(caplog: pytest.LogCaptureFixture, name: str) -> list[Any]:
    """Return the log records of the events whose names begin with *name*."""
    return [record for record in caplog.records if getattr(record, "brooq_event", "").startswith(name)]
