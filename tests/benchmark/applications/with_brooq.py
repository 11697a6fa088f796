"""The application on this library. Its tasks are transactional, except in the variant ``plain``."""

from __future__ import annotations

import os
from collections.abc import Iterable
from datetime import date
from typing import Any
from uuid import UUID

from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from tests.benchmark.applications import VARIANT_VARIABLE, workload

engine = workload.sync_engine()
queue = brooq.Queue(engine, brooq.Config.from_env())


def post(session: Session, number: int, account_id: int, reference: UUID, day: date) -> None:
    workload.post(session, number, account_id, reference, day)


def post_and_commit(number: int, account_id: int, reference: UUID, day: date) -> None:
    workload.post_and_commit(engine, number, account_id, reference, day)


tasks: dict[str, Any]
if os.environ[VARIANT_VARIABLE] == "plain":
    tasks = {name: queue.task(name, **workload.if_advised(pool=name))(post_and_commit) for name in workload.TASK_NAMES}
else:
    tasks = {
        name: queue.task(name, transactional=True, **workload.if_advised(pool=name))(post)
        for name in workload.TASK_NAMES
    }


def create_tables() -> None:
    brooq.metadata.create_all(engine)


def enqueue(numbers: Iterable[int]) -> None:
    for number in numbers:
        queue.enqueue(tasks[workload.task_name(number)].job(**workload.arguments(number)))
