"""Job ids are version 7 UUIDs that increase within a process and are unique across processes."""

from __future__ import annotations

import copy
import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from uuid import RFC_4122, UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sqlalchemy_brooq.util import uuid7
from sqlalchemy_brooq.util.uuid7 import UUID7Generator, new_id

MILLISECOND = 1_000_000
clocks = st.lists(st.integers(0, 2**47 * MILLISECOND), min_size=1, max_size=50)


def ids_at(clock: list[int]) -> list[UUID]:
    timestamps = iter(clock)
    generate = UUID7Generator(clock_ns=lambda: next(timestamps)).generate
    return [generate() for _ in clock]


def milliseconds(value: UUID) -> int:
    return value.int >> 80


@given(clocks)
def test_ids_increase_with_any_clock(clock: list[int]) -> None:
    assert all(earlier < later for earlier, later in pairwise(ids_at(clock)))


@pytest.mark.extended
@given(clocks)
def test_version_and_variant(clock: list[int]) -> None:
    assert all((value.version, value.variant) == (7, RFC_4122) for value in ids_at(clock))


@pytest.mark.extended
def test_full_counter_moves_on_to_next_millisecond() -> None:
    generator = UUID7Generator(clock_ns=lambda: 5 * MILLISECOND)
    first = generator.generate()
    generator._last |= 2**61

    ids = [first, *(generator.generate() for _ in range(3))]

    assert [milliseconds(value) for value in ids] == [5, 6, 6, 6]
    assert ids == sorted(set(ids))


@pytest.mark.extended
def test_copied_generator_does_not_repeat_ids() -> None:
    """Servers such as uWSGI fork without telling Python."""
    parent = UUID7Generator(clock_ns=lambda: 5 * MILLISECOND)
    parent.generate()
    child = copy.deepcopy(parent, {id(parent._lock): threading.RLock()})

    assert len({generator.generate() for generator in (parent, child) for _ in range(10)}) == 20


@pytest.mark.extended
def test_generator_is_reentrant() -> None:
    """Since Python 3.14, a signal handler can run right after the lock was acquired."""
    generator = UUID7Generator()

    with generator._lock:
        assert generator._lock.acquire(blocking=False)
        generator._lock.release()
        assert generator.generate().version == 7


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:.*multi-threaded, use of fork:DeprecationWarning")
def test_ids_are_unique_across_forks() -> None:
    new_id()
    ids = set(_ids_from_child()) | {new_id() for _ in range(100)}

    assert len(ids | set(_ids_from_child())) == 300


def _ids_from_child() -> Iterator[UUID]:
    """Make ids in a child that was forked while another thread held the lock."""
    reader, writer = os.pipe()
    with ThreadPoolExecutor(1) as other_thread:
        other_thread.submit(uuid7._generator._lock.acquire).result()
        child = os.fork()
        if child == 0:
            os.write(writer, b"".join(new_id().bytes for _ in range(100)))
            os._exit(0)
        other_thread.submit(uuid7._generator._lock.release).result()
    os.close(writer)
    with os.fdopen(reader, "rb") as stream:
        data = stream.read()
    os.waitpid(child, 0)
    return (UUID(bytes=data[at : at + 16]) for at in range(0, len(data), 16))
