"""Clocks of the tests' own: one that stands still until it is moved, and one that tells the wrong time."""

from __future__ import annotations

import pytest

#: The drivers are imported first: they look values up by the class that they know. All of ours sees the other clock.
WRONG_CLOCK = """
import datetime, time
import alembic, click, prometheus_client, psycopg, sqlalchemy.dialects.postgresql.psycopg, sqlalchemy.orm

right = time.time, time.time_ns, datetime.datetime
shift = {shift}

class AnyMoment(type):
    def __instancecheck__(cls, value):
        return isinstance(value, right[2])

class WrongMoment(right[2], metaclass=AnyMoment):
    @classmethod
    def now(cls, tz=None):
        return right[2].now(tz) + datetime.timedelta(seconds=shift)

    @classmethod
    def utcnow(cls):
        return cls.now(datetime.UTC).replace(tzinfo=None)

    @classmethod
    def today(cls):
        return cls.now()

def jump(seconds):
    global shift
    shift += seconds

time.time = lambda: right[0]() + shift
time.time_ns = lambda: right[1]() + round(shift * 1e9)
time.jump = jump
datetime.datetime = WrongMoment
"""


class Clock:
    def __init__(self) -> None:
        self.now = 1_000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()
