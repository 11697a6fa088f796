"""How long the dashboard's pages take with a million jobs, and what open dashboards cost the database."""

from __future__ import annotations

import gc
import html
import math
import re
import time
from collections.abc import Iterator
from statistics import median
from typing import Final

from flask.testing import FlaskClient
from sqlalchemy import Engine, create_engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.web import Role, create_app
from tests.benchmark.features import FeatureTrial, Figure, scenario
from tests.benchmark.processes import cpu_seconds, postmaster
from tests.benchmark.server import Database

JOBS: Final = 1_000_000
FAN_OUT: Final = 1_000
KEYS: Final = 20_000
WATCH_SECONDS: Final = 60
"""The longest time for which the dashboard caches a value, so that each one is computed again."""
WATCHED_PAGES: Final = ("overview", "topic", "jobs", "jobs of a failure", "job in a workflow")

# Nine in ten jobs have finished, all within the last day, which is what the pages read. One in a hundred is dead.
# Half of the waiting jobs are in the topic "tenants", where one key has half of the jobs.
_JOBS: Final = """
INSERT INTO job (
    id, topic, payload, state, attempts, last_error, created_at, available_at, claimed_at, locked_by, locked_until,
    updated_at, concurrency_key
)
SELECT
    (lpad(to_hex((extract(epoch FROM at) * 1000)::bigint), 12, '0') || '7' || left(md5(n::text), 19))::uuid,
    CASE WHEN has_key THEN 'tenants' ELSE 'topic-' || n % 30 END,
    jsonb_build_object('order', n, 'to', 'customer-' || n || '@post.example'), state,
    (state <> 'pending')::int,
    CASE WHEN state IN ('dead', 'failed') THEN
        'CardError: Request req_' || left(md5(n::text), 14) || ': '
        || (ARRAY['Your card was declined', 'Try again in 30 seconds'])[1 + n / 30 % 2]
    END,
    at, at, CASE WHEN state <> 'pending' THEN at + interval '1 s' END, 'worker-' || n % 8,
    CASE WHEN state = 'processing' THEN now() + interval '1 day' ELSE at + interval '1 min' END, at + interval '2 s',
    CASE WHEN has_key THEN 'tenant-' || CASE WHEN n % 4 = 0 THEN 0 ELSE (n / 120 * 15 + n % 60 / 4) % {keys} END END
FROM
    generate_series(1, {jobs}) AS n,
    LATERAL (SELECT now() - interval '5 s' - interval '23 hours' * (1 - n::float / {jobs}) AS at) AS enqueued,
    LATERAL (
        SELECT CASE
            WHEN n > {jobs} * 0.9999 THEN 'processing'
            WHEN n > {jobs} * 0.8 AND n / 60 % 2 = 0 THEN CASE WHEN n % 101 = 0 THEN 'failed' ELSE 'pending' END
            WHEN n % 101 = 0 THEN 'dead'
            ELSE 'done'
        END AS state
    ) AS kind,
    LATERAL (SELECT state IN ('pending', 'failed') AND n % 2 = 0 AS has_key) AS keyed
"""
_WORKFLOW: Final = """
WITH
    first AS (INSERT INTO job (topic, state) VALUES ('split', 'done') RETURNING id),
    parts AS (INSERT INTO job (topic) SELECT 'part' FROM generate_series(1, {fan_out}) RETURNING id),
    last AS (
        INSERT INTO job (topic, waits_for, available_at) SELECT 'merge', id, '9999-01-01Z' FROM parts LIMIT 1
        RETURNING id
    )
INSERT INTO brooq_dependency (job_id, parent_id)
SELECT parts.id, first.id FROM parts, first UNION ALL SELECT last.id, parts.id FROM last, parts
"""
_LIVE_SECTION: Final = re.compile(r'data-interval="([\d.]+)" hx-get="([^"]+)"')


def fill(database: Database, jobs: int, fan_out: int) -> None:
    database.execute(_JOBS.format(jobs=jobs, keys=KEYS))
    database.execute(_WORKFLOW.format(fan_out=fan_out))
    database.vacuum_and_checkpoint()


class _QueryTimeoutError(Exception):
    """A page is incomplete, because one of its queries exceeded the dashboard's ``statement_timeout``."""


def _open_dashboard(engine: Engine) -> FlaskClient:
    """Return a dashboard that has cached no data. Its templates are compiled, which a process does only once."""
    app = create_app(brooq.Queue(engine), anonymous=Role.WRITE)
    for name in app.jinja_env.list_templates():
        app.jinja_env.get_template(name)
    return app.test_client()


def _get(client: FlaskClient, path: str) -> str:
    response = client.get(path)
    assert response.status_code == 200, response.text
    if re.search('class="unknown"|took too long|took longer', response.text):
        raise _QueryTimeoutError(path)
    return response.text


def _find_pages(client: FlaskClient) -> dict[str, str]:
    (failure,) = re.findall(r'id="failure-1" href="([^"]+)"', _get(client, "/"))
    (job,) = client.get("/api/jobs?waiting=blocked").get_json()["jobs"]
    return {
        "overview": "/",
        "topic": "/topic?name=topic-7",
        "topic with 20,000 keys": "/topic?name=tenants",
        "jobs of a key": "/jobs?topic=tenants&waiting=ready&concurrency_key=tenant-0",
        "dead jobs without a replay": "/jobs?state=dead&hide_replayed=1",
        "jobs": "/jobs",
        "jobs of a topic, oldest first": "/jobs?topic=topic-7&order=oldest",
        "jobs of a failure": html.unescape(failure),
        "job in a workflow": f"/jobs/{job['id']}",
        "workers": "/workers",
        "schedules": "/schedules",
        "retention": "/retention",
    }


def _time_first_load(engine: Engine, path: str) -> float:
    """Return the milliseconds that a new dashboard takes for *path*, or infinity if the page is incomplete."""
    client = _open_dashboard(engine)
    gc.collect()  # the garbage of the previous dashboard
    started = time.perf_counter()
    try:
        _get(client, path)
    except _QueryTimeoutError:
        return math.inf
    return (time.perf_counter() - started) * 1000


def _watch(database: Database, client: FlaskClient, paths: list[str], seconds: int) -> float:
    """Refresh the live sections of *paths* as a browser does. Return the share of a core that the server has used."""
    sections = [section for path in paths for section in _LIVE_SECTION.findall(_get(client, path))]
    requests = sorted(
        (number * float(interval), html.unescape(url))
        for interval, url in sections
        for number in range(1, int(seconds / float(interval)) + 1)
    )
    server = postmaster(database.connection.info.backend_pid)
    cpu_before, started = cpu_seconds(server), time.monotonic()
    for due, url in requests:
        time.sleep(max(started + due - time.monotonic(), 0))
        _get(client, url)
    return (cpu_seconds(server) - cpu_before) / seconds


def measure(database: Database, repeat: int, seconds: int) -> Iterator[Figure]:
    engine = create_engine(database.url)
    pages = _find_pages(_open_dashboard(engine))
    for name, path in pages.items():
        milliseconds = median(_time_first_load(engine, path) for _ in range(repeat))
        yield Figure(f"{name}: first load, ms", milliseconds, at_most=1000)
    yield Figure("search in all payloads of the day, ms", _time_first_load(engine, "/jobs?q=4711"))
    share = _watch(database, _open_dashboard(engine), [pages[name] for name in WATCHED_PAGES], seconds)
    yield Figure("five open dashboards: database CPU, % of a core", 100 * share, at_most=5)
    engine.dispose()


@scenario
def dashboard(trial: FeatureTrial) -> Iterator[Figure]:
    with trial.database() as database:
        fill(database, trial.scaled(JOBS), trial.scaled(FAN_OUT))
        yield from measure(database, trial.repeat, trial.scaled(WATCH_SECONDS, minimum=2))
