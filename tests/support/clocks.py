"""A manually advanced clock, and code that skews the wall clock of a subprocess."""

from __future__ import annotations

import pytest

#: The drivers are imported first, because they look up adapters by the real datetime class.
WRONG_CLOCK = """
import datetime, time
import alembic, click, prometheus_client, psycopg, sqlalchemy.dialects.postgresql.psycopg, sqlalchemy.orm

real = time.time, time.time_ns, datetime.datetime
shift = {shift}

class DatetimeMeta(type):
    def __instancecheck__(cls, value):
        return isinstance(value, real[2])

class SkewedDatetime(real[2], metaclass=DatetimeMeta):
    @classmethod
    def now(cls, tz=None):
        return real[2].now(tz) + datetime.timedelta(seconds=shift)

    @classmethod
    def utcnow(cls):
        return cls.now(datetime.UTC).replace(tzinfo=None)

    @classmethod
    def today(cls):
        return cls.now()

def jump(seconds):
    global shift
    shift += seconds

time.time = lambda: real[0]() + shift
time.time_ns = lambda: real[1]() + round(shift * 1e9)
time.jump = jump
datetime.datetime = SkewedDatetime
"""


class Clock:
    def __init__(self) -> None:
        self.now = 1_000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()
