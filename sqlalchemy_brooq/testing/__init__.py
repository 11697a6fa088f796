"""Test helpers: run jobs in the test's transaction, check what was enqueued, advance time and simulate faults.

Tests need no worker, no sleep and no cleanup. This package does not import pytest; the fixtures are in the plugin.
"""

from __future__ import annotations

from sqlalchemy_brooq.testing.assertions import (
    aassert_enqueued,
    aassert_not_enqueued,
    aenqueued,
    assert_enqueued,
    assert_not_enqueued,
    enqueued,
)
from sqlalchemy_brooq.testing.claims import fake_claim
from sqlalchemy_brooq.testing.connection import arolled_back, rolled_back
from sqlalchemy_brooq.testing.faults import Fault, interrupt
from sqlalchemy_brooq.testing.idempotency import (
    CrashPoint,
    CrashReport,
    NotIdempotent,
    acrash_everywhere,
    crash_everywhere,
)
from sqlalchemy_brooq.testing.runner import aadvance, adrain, advance, arun_job, drain, run_job
from sqlalchemy_brooq.testing.worker import AttemptRecord

__all__ = [
    "AttemptRecord",
    "CrashPoint",
    "CrashReport",
    "Fault",
    "NotIdempotent",
    "aadvance",
    "aassert_enqueued",
    "aassert_not_enqueued",
    "acrash_everywhere",
    "adrain",
    "advance",
    "aenqueued",
    "arolled_back",
    "arun_job",
    "assert_enqueued",
    "assert_not_enqueued",
    "crash_everywhere",
    "drain",
    "enqueued",
    "fake_claim",
    "interrupt",
    "rolled_back",
    "run_job",
]
