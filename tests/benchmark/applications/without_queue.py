"""The jobs in a bare loop, which no queue can beat: they are read at the start, and nothing records their outcome."""

from __future__ import annotations

import argparse
import multiprocessing
import signal
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor

from sqlalchemy import Column, Integer, MetaData, Table, select

from tests.benchmark.applications import workload

engine = workload.sync_engine()
backlog = Table("backlog", MetaData(), Column("number", Integer, primary_key=True, autoincrement=False))


def create_tables() -> None:
    backlog.create(engine)


def enqueue(numbers: Iterable[int]) -> None:
    with engine.begin() as connection:
        connection.execute(backlog.insert(), [{"number": number} for number in numbers])


def run_process(numbers: Sequence[int], threads: int) -> None:
    remaining = iter(numbers)

    def run_thread(_index: int) -> None:
        for number in remaining:
            workload.post_and_commit(engine, **workload.arguments(number))

    with ThreadPoolExecutor(threads) as executor:
        list(executor.map(run_thread, range(threads)))


def main(processes: int, threads: int) -> None:
    with engine.connect() as connection:
        numbers = connection.scalars(select(backlog.c.number)).all()
    engine.dispose()
    with multiprocessing.get_context("fork").Pool(processes) as pool:
        pool.starmap(run_process, [(numbers[first::processes], threads) for first in range(processes)])
        signal.pause()  # like a worker, until it is killed


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--processes", type=int, default=1)
    parser.add_argument("--threads", type=int, default=2)
    main(**vars(parser.parse_args()))
