"""A shop whose workers keep up with its jobs, for the screenshot in the README."""

from __future__ import annotations

from collections import Counter
from typing import Final

from sqlalchemy import Engine

from tests.support.incident import insert_worker
from tests.support.rows import insert_jobs
from tests.support.schedules import run_sql

_TOPIC_WEIGHTS: Final = Counter(
    {"email.send": 5, "stock.update": 5, "search.index": 4, "payment.capture": 4, "invoice.create": 4, "order.ship": 3}
)

# About one job per second now, and fewer 12 hours ago. Each job starts at once and runs for 6 seconds, so its age
# decides its state, and as many jobs finish in a minute as are enqueued.
_ONE_DAY: Final = """
INSERT INTO job (topic, state, attempts, created_at, available_at, claimed_at, locked_by, locked_until, updated_at)
SELECT topic, state, 1, at, at, at, 'shop-' || 1 + n % 3, at + interval '1 h', least(at + interval '6 s', now())
FROM
    generate_series(0, 86400) AS n,
    LATERAL (SELECT n + 14 * sin(n / 170.0) + 3 * sin(n / 37.0) AS age) AS seconds,
    LATERAL (
        SELECT
            now() - age * interval '1 s' AS at,
            (CAST(:topics AS text[]))[1 + abs(hashint4(n) % cardinality(CAST(:topics AS text[])))] AS topic,
            CASE WHEN age < 6 THEN 'processing' ELSE 'done' END AS state
    ) AS jobs
WHERE abs(hashint4(-n) % 100) < 55 + 45 * cos(2 * pi() * n / 86400)
"""


def insert_sample_shop(engine: Engine) -> None:
    """Insert three workers, one day of jobs without a failure, and some jobs for tomorrow."""
    for n in (1, 2, 3):
        insert_worker(engine, f"shop-{n}", topics=sorted(_TOPIC_WEIGHTS), slots=4)
    for topic, count in (("email.send", 128), ("order.ship", 37), ("payment.capture", 12)):
        insert_jobs(engine, "pending", topic=topic, count=count, available_at="now() + interval '1 day'")
    run_sql(engine, _ONE_DAY, topics=list(_TOPIC_WEIGHTS.elements()))
    run_sql(engine, "ANALYZE job")
