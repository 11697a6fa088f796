"""Helpers for tests of a `Limit` with the members ``a``, ``b`` and ``c``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from tests.support.lease_log import LeaseLog

FIFO: Final = brooq.Limit("crm", fifo=True)

StartPool = Callable[..., brooq.Queue]


def numbered(topics: str, key: str | None = "k") -> list[brooq.Job]:
    return [brooq.Job(topic, {"n": n}, concurrency_key=key) for n, topic in enumerate(topics)]


def claimed(engine: Engine) -> str:
    return "".join(row.topic for row in LeaseLog(engine, *"abc").claims)


def do_nothing(claim: brooq.Claim) -> None: ...
