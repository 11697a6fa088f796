"""Who may see jobs and who may change them, what browsers are kept from, and what stands in the log."""

from __future__ import annotations

import logging
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine
from sqlalchemy.ext.asyncio import create_async_engine

from sqlalchemy_brooq.admin import bulk
from sqlalchemy_brooq.web import Grant, Role, auth, create_app, current
from tests.support.queues import MakeQueue
from tests.support.rows import insert_jobs
from tests.support.web import CSRF, DOCUMENT, NOWHERE, OURS, READ_TOKEN, TOKEN, Program, bearer, client, code

LOCAL = {"Host": "localhost:8091"}


# -- who is let in


@pytest.mark.parametrize("path", ["/", DOCUMENT, "/api/jobs", "/static/app.css", "/login", "/nowhere"])
def test_without_a_token_or_a_check_nothing_is_served(path: str) -> None:
    closed = client()

    assert code(closed, path) == code(closed, path, headers=bearer()) == code(closed, path, headers=LOCAL) == 404
    assert closed.post(path, headers=OURS).status_code == 404


@pytest.mark.parametrize(
    "header",
    [
        "",
        "Bearer",
        "Bearer ",
        f"Basic {TOKEN}",
        TOKEN,
        f"Bearer {TOKEN[:-1]}",
        f"Bearer {TOKEN} x",
        f"Bearer {TOKEN.upper()}",
        "Bearer ÿ",
        f"Bearer {TOKEN}\x00",
    ],
)
def test_a_wrong_token_opens_nothing(header: str) -> None:
    app = client(token=TOKEN, read_token=READ_TOKEN)
    environ = {"HTTP_AUTHORIZATION": header.encode().decode("latin-1")}

    answer = app.get(DOCUMENT, environ_overrides=environ)

    assert (answer.status_code, answer.headers["WWW-Authenticate"]) == (401, "Bearer")
    assert TOKEN not in answer.text


def test_the_token_opens_it_and_the_other_one_reads_alone(engine: Engine) -> None:
    (job_id,) = insert_jobs(engine, "pending")
    writer = Program(engine)
    reader = Program(writer.app, READ_TOKEN)

    assert reader.get(f"jobs/{job_id}")["id"] == str(job_id)
    assert "may only read, not change anything" in reader.post(f"jobs/{job_id}/cancel", code=403)["detail"]
    assert writer.get(f"jobs/{job_id}")["state"] == "pending"
    assert writer.post(f"jobs/{job_id}/cancel")["changed"] == 1


def test_tokens_are_compared_in_constant_time_on_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    compared: list[tuple[bytes, bytes]] = []

    def compare(given: bytes, known: bytes) -> bool:
        compared.append((given, known))
        return given == known

    monkeypatch.setattr("hmac.compare_digest", compare)
    app = client(token=TOKEN, read_token=READ_TOKEN)

    assert code(app, headers=bearer(TOKEN)) == 200
    # Also the one that was found by then is followed by the other.
    assert compared == [(TOKEN.encode(), TOKEN.encode()), (TOKEN.encode(), READ_TOKEN.encode())]


def test_the_token_of_a_queue_is_the_default(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine, api_token=TOKEN)

    assert code(client(source=queue), headers=bearer()) == 200
    assert code(client(source=queue, token="other"), headers=bearer()) == 401  # noqa: S106
    assert Program(create_app(queue)).get("retention")["ttl_seconds"]["done"] == timedelta(days=30).total_seconds()


def test_the_host_decides_where_it_is_asked() -> None:
    def authorize(environ: Any) -> Grant | None:
        user = environ.get("HTTP_X_USER")
        return Grant(Role.READ, user) if user else None

    app = client(authorize=authorize)

    assert code(app) == 403
    assert code(app, headers={"X-User": "ada"}) == 200
    assert app.post("/api/jobs/cancel", json={"ids": []}, headers={"X-User": "ada", **OURS}).status_code == 403


def test_an_error_in_the_host_s_check_lets_nobody_in(caplog: pytest.LogCaptureFixture) -> None:
    def authorize(_environ: Any) -> Grant | None:
        raise RuntimeError("the session store is down")

    answer = client(authorize=authorize).get(DOCUMENT)

    assert answer.status_code == 500
    assert "store" not in answer.text
    assert "RuntimeError: the session store is down" in caplog.text


@pytest.mark.parametrize("answer", [True, False, "write", {}, Role.WRITE, ("write", "ada")])
def test_what_a_check_answers_that_is_no_grant_lets_nobody_in(answer: Any, caplog: pytest.LogCaptureFixture) -> None:
    app = client(authorize=lambda _: answer, anonymous=Role.WRITE)

    refused = app.get(DOCUMENT, headers=LOCAL)

    assert refused.status_code == 500
    assert "paths" not in refused.text
    assert f"TypeError: authorize is to return a Grant, or None for nobody: it returned {answer!r}" in caplog.text


def test_read_only_holds_whoever_asks(engine: Engine) -> None:
    (job_id,) = insert_jobs(engine, "pending")
    path = f"/api/jobs/{job_id}/cancel"
    everybody = {"authorize": lambda _: Grant(Role.WRITE, "ada"), "anonymous": Role.WRITE}
    app = client(source=engine, token=TOKEN, read_only=True, **everybody)

    for headers in (bearer(), {}, {**LOCAL, **OURS}):
        assert app.post(path, headers=headers).status_code == 403
    assert code(app, f"/api/jobs/{job_id}") == 200


# -- this machine


@pytest.mark.parametrize("host", ["localhost", "localhost:8091", "127.0.0.1", "127.9.9.9:1", "[::1]:8091"])
@pytest.mark.parametrize("address", ["127.0.0.1", "::1", "::ffff:127.0.0.1"])
def test_whoever_sits_at_this_machine_is_let_in_by_a_flag(host: str, address: str) -> None:
    app = client(anonymous=Role.READ)

    assert code(app, headers={"Host": host}, environ_overrides={"REMOTE_ADDR": address}) == 200


@pytest.mark.parametrize(
    ("address", "headers"),
    [
        ("10.0.0.1", {"Host": "localhost"}),
        ("", {"Host": "localhost"}),
        ("127.0.0.1", {"Host": "evil.example"}),  # whose name was made to point here
        ("127.0.0.1", {"Host": "localhost.evil.example"}),
        ("127.0.0.1", {"Host": "127.0.0.1.evil.example"}),
        ("127.0.0.1", {"Host": "[::1"}),
        ("127.0.0.1", {"Host": ""}),
        ("127.0.0.1", {"Host": "localhost", "X-Forwarded-For": "10.0.0.1"}),
        ("127.0.0.1", {"Host": "localhost", "Forwarded": "for=10.0.0.1"}),
        ("127.0.0.1", {"Host": "localhost", "X-Real-IP": "10.0.0.1"}),
        ("127.0.0.1", {"Host": "localhost", "Via": "1.1 proxy"}),
    ],
)
def test_nobody_else_is(address: str, headers: dict[str, str]) -> None:
    app = client(anonymous=Role.WRITE)

    assert code(app, headers=headers, environ_overrides={"REMOTE_ADDR": address}) in (400, 403)


# -- what each answer carries


@pytest.mark.parametrize(("path", "expected"), [(DOCUMENT, 200), ("/api/jobs", 503), ("/api/x", 404)])
def test_every_answer_is_protected(path: str, expected: int) -> None:
    answer = client(token=TOKEN).get(path, headers=bearer())

    assert answer.status_code == expected
    policy = dict(part.strip().split(" ", 1) for part in answer.headers["Content-Security-Policy"].split(";"))
    assert policy["default-src"] == policy["frame-ancestors"] == policy["base-uri"] == "'none'"
    assert policy["script-src"] == policy["style-src"] == "'self'"
    assert answer.headers["X-Content-Type-Options"] == "nosniff"
    assert answer.headers["Referrer-Policy"] == "same-origin"
    assert answer.headers["Cache-Control"] == "no-store"
    assert "Access-Control-Allow-Origin" not in answer.headers
    assert client().get("/").headers["X-Frame-Options"] == "DENY"


def test_where_the_database_is_down_the_answer_says_so_and_the_log_says_more(caplog: pytest.LogCaptureFixture) -> None:
    answer = client(token=TOKEN).get("/api/topics", headers=bearer())

    assert answer.status_code == 503
    assert answer.get_json()["detail"] == "the database can't be reached"
    (record,) = caplog.records
    assert (record.levelname, record.name) == ("WARNING", "sqlalchemy_brooq.web")
    assert "'/api/topics' could not be answered" in record.getMessage()
    assert "127.0.0.1" in record.getMessage()


def test_what_the_server_itself_says_is_told(engine: Engine) -> None:
    found = Program(engine, schema="nowhere").get("topics", 503)

    assert found["detail"] == 'the database can\'t be asked: relation "nowhere.job" does not exist'


# -- the log


def test_each_change_is_a_line_in_the_log(engine: Engine, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "sqlalchemy_brooq.web.audit")
    (job_id,) = insert_jobs(engine, "dead", payload="'\"secret\"'")
    insert_jobs(engine, "pending", count=3, topic="mail", payload='\'{"card": "secret"}\'')
    program = Program(engine)

    program.post(f"jobs/{job_id}/replay")
    program.post("jobs/cancel", {"filter": {"topics": ["mail", "a\nb"], "payload": {"card": "secret"}}, "expected": 9})
    program.post("jobs/cancel", {"filter": {"topics": ["mail"]}, "expected": 0}, 200)
    program.post("jobs/cancel", {"filter": {"topics": ["mail"]}, "dry_run": True})

    first, second, third = caplog.records
    assert first.getMessage() == f"token at 127.0.0.1 replayed 1: {job_id}"
    assert second.getMessage() == (
        r"token at 127.0.0.1 canceled 3: topics=mail,'a\nb' states=pending,processing,failed payload=card"
    )
    assert (second.who, second.event, second.count) == ("token at 127.0.0.1", "canceled", 3)  # type: ignore[attr-defined]
    assert third.count == 0  # type: ignore[attr-defined]
    assert "secret" not in caplog.text


def test_a_change_of_many_jobs_is_on_record_as_far_as_it_came(
    engine: Engine, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level(logging.INFO, "sqlalchemy_brooq.web.audit")
    monkeypatch.setattr(bulk, "BATCH_SIZE", 2)
    ids = [*map(str, sorted(insert_jobs(engine, "pending", count=3)))]
    program = Program(engine)

    program.post("jobs/cancel", {"ids": ids})
    program.post("jobs/replay", {"filter": {"states": ["canceled"]}, "expected": 3})

    assert [record.getMessage().removeprefix("token at 127.0.0.1 ") for record in caplog.records] == [
        f"canceled 2: {', '.join(ids)}",
        "canceled 1: more of these",
        "replayed 2: states=canceled",
        "replayed 1: states=canceled",
    ]


def test_a_program_without_a_token_is_told_how_to_prove_itself() -> None:
    anonymous = client(anonymous=Role.WRITE)

    refused = anonymous.post("/api/jobs/cancel", json={"ids": []}, headers=LOCAL)

    assert refused.status_code == 403
    assert "in the cookie brooq_csrf and in the header X-CSRF-Token" in refused.text


def test_who_it_was_can_t_forge_a_line(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "sqlalchemy_brooq.web.audit")
    app = create_app(NOWHERE, authorize=lambda _: Grant(Role.WRITE, "eve\n2026-12-01 INFO root canceled"))
    browser = app.test_client()
    browser.set_cookie(auth.CSRF_COOKIE, CSRF)

    browser.post("/api/jobs/cancel", json={"ids": []}, headers=OURS)

    (record,) = caplog.records
    assert "\n" not in record.getMessage()


def test_an_engine_of_another_driver_and_a_schema_are_understood(engine: Engine) -> None:
    insert_jobs(engine, "pending")
    creators: dict[str, Callable[[URL], Any]] = {"psycopg2": create_engine, "asyncpg": create_async_engine}
    for driver, create in creators.items():
        app = create_app(create(engine.url.set(drivername=f"postgresql+{driver}")), token=TOKEN, schema="public")
        assert len(Program(app).get("jobs")["jobs"]) == 1
        app.extensions[current.EXTENSION]["engine"].dispose()
