"""What the other modules derive from the columns of a job."""

from __future__ import annotations

import inspect
from dataclasses import fields
from datetime import UTC, datetime
from typing import Any

import pytest

from sqlalchemy_brooq import Job
from sqlalchemy_brooq.admin.details import JobDetails
from sqlalchemy_brooq.models import JOB, OPTION_COLUMNS, conflict_key, is_plain
from sqlalchemy_brooq.tasks import JobKeywords

HARMLESS = {"id", "topic", "priority", "payload", "meta", "available_at", "expires_at"}


@pytest.mark.parametrize(
    "options", [{}, {"delay": "1m", "expires": "1h"}, {"available_at": datetime.now(UTC)}, {"idempotency_key": ""}]
)
def test_job_without_keys_and_parents_is_plain(options: dict[str, Any]) -> None:
    assert is_plain(Job("t", {"n": 1}, priority=1, headers={"tenant": "7"}, **options))


def test_job_with_parents_is_not_plain() -> None:
    assert not is_plain(Job("t", after=[Job("t")]))


@pytest.mark.parametrize("name", sorted(set(JOB.c.keys()) - HARMLESS))
@pytest.mark.parametrize("value", ["x", 0])
def test_any_other_column_makes_a_job_not_plain(name: str, value: object) -> None:
    job = Job("t")
    vars(job)[name] = value

    assert not is_plain(job)


def test_only_keys_with_a_unique_index_can_conflict() -> None:
    assert conflict_key(Job("t", idempotency_key="a")) == ("t", "a", "idempotency_key")
    assert conflict_key(Job("t", debounce_key="b")) == ("t", "b", "debounce_key")
    assert conflict_key(Job("t", concurrency_key="c")) is None


@pytest.mark.parametrize("name", OPTION_COLUMNS)
def test_option_can_be_given_and_is_shown(name: str) -> None:
    assert name in inspect.signature(Job).parameters
    assert name in JobKeywords.__optional_keys__
    assert name in {field.name for field in fields(JobDetails)}
