"""Query plans of the dashboard, on a million finished jobs of which 50,000 are from the last day."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final

import pytest
from sqlalchemy import Engine, event

from sqlalchemy_brooq.admin.jobs import JobQuery
from sqlalchemy_brooq.models import JOB
from sqlalchemy_brooq.states import CLAIMABLE, LEASED, TERMINAL, JobState
from sqlalchemy_brooq.web.backend import MAX_BULK_JOBS, Backend
from tests.support.catalogs import run_sql
from tests.support.incident import insert_child, insert_worker
from tests.support.plans import array_lookup_pages, job_scans, pages
from tests.support.rows import insert_jobs

pytestmark = pytest.mark.extended

HOUR, DAY = timedelta(hours=1), timedelta(days=1)
DEAD = frozenset({JobState.DEAD})
INDEXES: Final = {"job_pkey", *(str(index.name) for index in JOB.indexes)}
MAX_PAGES: Final = 4_000
"""Buffer pages that a query may read. One day of jobs fills about 1,500, and the table 30,000."""
PAGES_PER_LOOKUP: Final = 4
UUID_PATTERN: Final = re.compile(r"[0-9a-f-]{32,36}")
QUERIES: Final = {
    "all": JobQuery(),
    "topic": JobQuery(topics=("history-3",)),
    "no such topic": JobQuery(topics=("nothing",)),
    "two topics": JobQuery(topics=("history-3", "nothing")),
    "waiting": JobQuery(states=CLAIMABLE),
    "running": JobQuery(states=LEASED),
    "finished": JobQuery(states=TERMINAL),
    "dead": JobQuery(states=DEAD),
    "dead by topic": JobQuery(states=DEAD, topics=("history-0",)),
    "dead by unknown topic": JobQuery(states=DEAD, topics=("nothing",)),
    "dead and failed": JobQuery(states=DEAD | {JobState.FAILED}),
    "failure group": JobQuery(states=DEAD | {JobState.FAILED}, error_type="ValueError"),
    "key": JobQuery(key="key-999983"),
    "no such key": JobQuery(key="nothing"),
    "key by topic": JobQuery(key="key-999983", topics=("history-3",)),
    "search": JobQuery(search="4711"),
    "search by ID": JobQuery(search="0197a5a0-0000-7000-8000-00000000fa11"),
    "open": JobQuery(states=DEAD, hide_replayed=True),
    "concurrency key": JobQuery(topics=("history-3",), waiting="ready", concurrency_key="acme"),
    "blocked": JobQuery(waiting="blocked"),
    "new": JobQuery(created_since=HOUR),
    "one-hour range": JobQuery(created_since=HOUR * 20, created_until=HOUR * 19),
    "older": JobQuery(created_until=HOUR * 12),
    "changed recently": JobQuery(since=HOUR),
    "error text": JobQuery(error="502"),
    "finished recently": JobQuery(ended_since=HOUR),
    "finished long ago": JobQuery(ended_since=DAY * 11, ended_until=DAY * 10),
}


class PlanChecker:
    """Records the statements of a backend and checks their plans."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        ttls = dict.fromkeys(TERMINAL, timedelta(days=30))
        self.statements: list[tuple[list[tuple[str, Any]], str, Any]] = []
        """Each statement with its parameters, after the settings of its transaction."""
        self._settings: list[tuple[str, Any]] = []
        event.listen(engine, "before_cursor_execute", self._record)
        self.backend = Backend(engine, ttls=ttls, timeout=timedelta(seconds=20))

    def _record(self, _connection: Any, _cursor: Any, statement: str, parameters: Any, *_: Any) -> None:
        if "set_config" in statement:
            self._settings.append((statement, parameters))
        else:
            self.statements.append((self._settings, statement, parameters))
            self._settings = []

    def uncached(self) -> Backend:
        """Return the backend with an empty cache."""
        self.backend._cache.clear()
        return self.backend

    def check(self, run_query: Callable[[], Any], max_pages: int = MAX_PAGES, *, tuned: bool = False) -> None:
        """Call *run_query* and EXPLAIN each statement that it executes; if *tuned*, with the backend's settings."""
        self.statements.clear()
        run_query()
        for settings, statement, parameters in list(self.statements):
            with self.engine.connect() as connection:
                for setting in settings if tuned else ():
                    connection.exec_driver_sql(*setting)
                explained = connection.exec_driver_sql(
                    f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {statement}", parameters
                )
                plan = explained.scalar_one()[0]["Plan"]
            assert job_scans(plan) <= INDEXES, (job_scans(plan), statement)
            # Counting for a replay needs one index lookup per job.
            replays = pages(plan, "replay")
            assert replays <= PAGES_PER_LOOKUP * (MAX_BULK_JOBS + 1), statement
            ids = len(UUID_PATTERN.findall(str(parameters)))
            assert pages(plan) - replays < max_pages + array_lookup_pages(self.engine, ids), statement


@pytest.fixture(scope="module")
def checker(history_of_module: Engine) -> PlanChecker:
    return PlanChecker(history_of_module)


def backend_queries(backend: Backend) -> Iterator[Callable[[], Any]]:
    yield backend.list_holders
    yield backend.list_workers
    yield backend.list_failures
    yield backend.get_retention
    yield partial(backend.get_ready_keys, "history-3")
    yield partial(backend.list_running, 20)
    yield backend.find_stalls
    for name, query in QUERIES.items():
        yield partial(backend.list_jobs, query, None, 50)
        if name != "all":  # an unfiltered count stops early and needs no index
            yield partial(backend.count_jobs, query)


def test_queries_use_partial_indexes(checker: PlanChecker) -> None:
    for run_query in backend_queries(checker.backend):
        checker.check(run_query)
    checker.check(lambda: checker.uncached().list_topics())
    checker.check(lambda: checker.uncached().count_states(JobQuery()))
    checker.check(lambda: checker.uncached().get_throughput(HOUR, 60))
    checker.check(lambda: checker.uncached().get_throughput(DAY, 48))
    checker.check(lambda: checker.uncached().get_throughput(DAY, 48, "history-3"))
    checker.check(lambda: checker.uncached().count_topic("history-3"))
    checker.check(lambda: checker.uncached().get_topic_status("history-3"))
    checker.check(lambda: checker.uncached().list_failures("history-3"))
    checker.check(lambda: checker.uncached().get_durations(DAY, 48, "history-3"))
    checker.check(lambda: checker.uncached().get_durations(DAY * 30, 48, "history-3"), max_pages=2 * MAX_PAGES)


def test_later_pages_use_partial_indexes(checker: PlanChecker) -> None:
    for query in QUERIES.values():
        first = checker.backend.list_jobs(query, None, 20)
        if first.next is not None:
            checker.check(partial(checker.backend.list_jobs, query, first.next, 20))


def test_job_list_reads_only_the_last_day_of_a_week(engine: Engine) -> None:
    insert_jobs(engine, "done", count=70_000, updated_at="now() - interval '7 days' * (1 - generate_series / 70000.0)")
    # In a table of millions of jobs, a scan looks cheaper than the indexes. This cost has that effect on a small one.
    run_sql(engine, f'ANALYZE job; ALTER DATABASE "{engine.url.database}" SET random_page_cost = 400')
    engine.dispose()
    checker, rare_topic = PlanChecker(engine), JobQuery(topics=("rare",))
    checker.backend.get_max_age()

    checker.check(partial(checker.backend.count_states, JobQuery()), max_pages=500, tuned=True)
    checker.check(partial(checker.backend.count_jobs, rare_topic), max_pages=500, tuned=True)
    checker.check(partial(checker.backend.list_jobs, rare_topic, None, 50), max_pages=500, tuned=True)


@pytest.mark.parametrize(
    ("state", "query"),
    [
        ("done", JobQuery(error="rare", since=7 * DAY)),
        ("done", JobQuery(error="rare", since=datetime.now(UTC) - 7 * DAY)),
        ("done", JobQuery(error="rare", until=HOUR)),
        ("pending", JobQuery(error="rare")),
    ],
    ids=["age", "start date", "only an end", "huge backlog"],
)
def test_search_of_most_jobs_may_scan_the_table(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, state: str, query: JobQuery
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.web.backend.MAX_VOLUME", 10)
    insert_jobs(engine, state, count=10)
    checker = PlanChecker(engine)

    checker.backend.list_jobs(query, None, 50)

    settings, _, _ = checker.statements[-1]
    assert "enable_seqscan" not in str(settings)


def test_members_of_a_limit_do_not_scan_the_backlog(engine: Engine) -> None:
    insert_jobs(engine, "pending", topic="u", count=20_000, concurrency_key="'hot'")
    (job_id,) = insert_jobs(engine, "pending", concurrency_key="'hot'")
    insert_worker(engine, limits={"crm": {"fifo": True, "topics": ["t", "u"]}})
    run_sql(engine, "ANALYZE job")
    checker = PlanChecker(engine)

    checker.check(partial(checker.backend.get_job, job_id), max_pages=100)
    for name in ("t", "crm"):
        checker.check(partial(checker.backend.get_topic_status, name), max_pages=100)


@pytest.mark.extended
def test_stalls_do_not_scan_the_backlog(engine: Engine) -> None:
    insert_jobs(engine, "pending", count=20_000)
    insert_worker(engine)
    run_sql(engine, "ANALYZE job")
    checker = PlanChecker(engine)

    checker.check(checker.backend.find_stalls, max_pages=200)
    assert checker.backend.find_stalls().unclaimed == ["t"]


def test_job_details_do_not_scan_the_backlog(engine: Engine) -> None:
    ids = insert_jobs(engine, "pending", count=20_000, concurrency_key="'hot'")
    child = insert_child(engine, ids[0], ids[1:10])
    insert_worker(engine, limits={"t": {"fifo": True}})
    run_sql(engine, "ANALYZE job")
    checker = PlanChecker(engine)

    for job_id in (ids[5], child):
        checker.check(partial(checker.backend.get_job, job_id), max_pages=100)
        checker.check(partial(checker.backend.get_workflow, job_id), max_pages=400)
