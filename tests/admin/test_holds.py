"""The summary of the holds on topics and keys."""

from __future__ import annotations

from datetime import timedelta

from sqlalchemy import Engine, text

from sqlalchemy_brooq.db.sql.holds import active

HOUR = timedelta(hours=1)


def test_active_holds_omits_ended_holds_and_rate_limits(engine: Engine) -> None:
    holds = """
        INSERT INTO brooq_hold SELECT topic, now() + hours * interval '1h'
        FROM (VALUES ('a', 1), ('a', 2), ('ended', -1)) hold (topic, hours);
        INSERT INTO brooq_key SELECT key, topic, now() + hours * interval '1h', is_hold
        FROM (VALUES (1, 'b', 1, true), (1, 'b', 3, true), (2, 'b', 1, true), (3, 'b', -1, true), (4, 'b', 9, false))
            hold (key, topic, hours, is_hold)"""
    with engine.begin() as connection:
        connection.execute(text(holds))
        now = connection.scalar(text("SELECT now()"))

        assert list(map(tuple, connection.execute(active()))) == [
            ("a", now + 2 * HOUR, 0, None, now),
            ("b", None, 2, now + 3 * HOUR, now),
        ]
        assert list(connection.scalars(active(["b", "other"]))) == ["b"]
