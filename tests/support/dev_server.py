"""Helpers for ``brooq-worker dev``."""

from __future__ import annotations

import re

from sqlalchemy import Engine, NullPool, create_engine

from tests.support.commands import COMMAND, RunningWorker
from tests.support.waiting import eventually

DEV = (*COMMAND, "dev")


def printed_engine(dev: RunningWorker) -> Engine:
    eventually(lambda: "process serves" in dev.out or dev.process.poll() is not None)
    assert dev.process.poll() is None, dev.err
    return create_engine(re.findall(r"DATABASE_URL=(\S+)", dev.out)[0], poolclass=NullPool)
