"""One day of realistic jobs for the dashboard's browser tests and screenshots."""

from __future__ import annotations

from typing import Final
from uuid import UUID

from sqlalchemy import Engine, text

DEAD_JOB_ID: Final = UUID("0197a5a0-0000-7000-8000-0000c01dcafe")
RUNNING_JOB_ID: Final = UUID("0197a5a0-0000-7000-8000-0000beadfeed")
SCHEDULED_JOB_ID: Final = UUID("0197a5a0-0000-7000-8000-00000000feed")

_WORKER: Final = "'worker-7c9f-' || n % 3 || ':' || 41 + n % 3 || ':a81c9e'"

# Spread unevenly over 26 hours. One topic fails occasionally, and one often.
_FINISHED: Final = f"""
INSERT INTO job (
    topic, payload, state, attempts, available_at, claimed_at, locked_by, locked_until, last_error, created_at,
    updated_at, idempotency_key
)
SELECT
    topic, jsonb_build_object('order', 1000 + n), state, CASE WHEN state = 'dead' THEN 5 ELSE 1 END, at,
    at + wait * interval '4 s', {_WORKER}, at + interval '2 min', CASE WHEN state = 'dead' THEN error END,
    at - interval '50 ms', at + interval '4 s' + runtime * interval '9 s', CASE WHEN n % 7 = 0 THEN 'order-' || n END
FROM
    generate_series(1, 12000) AS n,
    LATERAL (
        SELECT
            (hashint4(n)::bigint + 2147483648) / 4294967296.0 AS age,
            (hashint4(-n)::bigint + 2147483648) / 4294967296.0 AS wait,
            (hashint4(7 * n)::bigint + 2147483648) / 4294967296.0 AS runtime
    ) AS fractions,
    LATERAL (SELECT now() - interval '20 s' - interval '26 hours' * (age - sin(20 * age) / 40) AS at) AS timestamps,
    LATERAL (
        SELECT
            (ARRAY['email.send', 'email.send', 'invoice.print', 'ledger.post', 'search.index', 'thumbnail.make'])
                [1 + n % 6] AS topic,
            CASE
                WHEN n % 6 = 2 AND n % 13 = 0 OR n % 6 < 2 AND n % 211 = 0 THEN 'dead'
                WHEN n % 97 = 0 THEN 'canceled'
                ELSE 'done'
            END AS state,
            CASE
                WHEN n % 6 = 2 THEN 'PrinterOffline: tray 2 of hp-4015 is empty'
                WHEN n % 5 < 3 THEN 'SMTPServerDisconnected: Connection unexpectedly closed'
                ELSE 'ReadTimeout: mail.post.example did not respond within 10 s'
            END AS error
    ) AS kind
"""
_RUNNING: Final = f"""
INSERT INTO job (topic, payload, state, attempts, available_at, claimed_at, locked_by, locked_until, created_at)
SELECT
    (ARRAY['email.send', 'search.index', 'invoice.print'])[1 + n % 3], jsonb_build_object('order', 4700 + n),
    'processing', 1 + n % 2, now() - n * n * interval '3.7 s', now() - n * n * interval '3.4 s', {_WORKER},
    now() + CASE WHEN n = 8 THEN - interval '4 s' ELSE interval '150 s' - n * interval '11 s' END,
    now() - n * n * interval '3.7 s'
FROM generate_series(1, 8) AS n
"""
_WAITING: Final = """
INSERT INTO job (topic, payload, available_at, created_at)
SELECT 'ledger.post', jsonb_build_object('entry', n), now() - n * interval '300 ms', now() - n * interval '300 ms'
FROM generate_series(1, 804) AS n
"""
_EMAIL_PAYLOAD: Final = (
    '{"to": "ada@post.example", "order": 1001, "card": {"number": "4111 1111 1111 1111"}, "lines": '
    '[{"sku": "A-1", "count": 2}, {"sku": "B-7", "count": 1}], "note": "please ring twice"}'
)
_EXAMPLES: Final = f"""
INSERT INTO job (
    id, topic, payload, state, attempts, requeues, last_error, available_at, claimed_at, locked_by, locked_until,
    created_at, updated_at, idempotency_key, meta
) VALUES (
    '{DEAD_JOB_ID}', 'email.send', '{_EMAIL_PAYLOAD}', 'dead', 5, 1,
    E'SMTPServerDisconnected: Connection unexpectedly closed\\nwhile talking to mail.post.example',
    now() - interval '121 s', now() - interval '115 s', 'worker-7c9f-1:42:a81c9e', now() - interval '60 s',
    now() - interval '6 min', now() - interval '93 s', 'order-1001',
    '{{"chained_by": "{RUNNING_JOB_ID}"}}'
), (
    '{RUNNING_JOB_ID}', 'thumbnail.make', '{{"image": "cat.png", "sizes": [64, 128, 512]}}', 'processing', 1, 0, NULL,
    now() - interval '45 s', now() - interval '38 s', 'worker-7c9f-2:43:a81c9e', now() + interval '82 s',
    now() - interval '45 s', now() - interval '38 s', NULL, NULL
), (
    '{SCHEDULED_JOB_ID}', 'email.send', '{_EMAIL_PAYLOAD}', 'pending', 0, 0, NULL, now() + interval '1 day',
    NULL, NULL, NULL, now(), now(), NULL, NULL
), (
    gen_random_uuid(), 'email.send', '{_EMAIL_PAYLOAD}', 'failed', 2, 0,
    'SMTPServerDisconnected: Connection unexpectedly closed', now() + interval '40 s', now() - interval '9 s', NULL,
    NULL, now() - interval '75 s', now() - interval '4 s', NULL, NULL
)
"""


def insert_sample_jobs(engine: Engine) -> None:
    """Insert the jobs and analyze the table."""
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        for statement in (_FINISHED, _RUNNING, _WAITING, _EXAMPLES):
            connection.execute(text(statement.replace(":", "\\:")))
        connection.execute(text("ANALYZE job"))
