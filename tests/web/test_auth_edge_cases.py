"""Forged and expired sessions, misused options, and the logging of rejected tokens."""

from __future__ import annotations

from typing import Any

import pytest
from sqlalchemy import Engine

from sqlalchemy_brooq.web import Grant, Role, auth, create_app
from tests.support.dashboard import LOCAL_HEADERS, cookie_value, log_in, session_cookie_name
from tests.support.rows import insert_jobs
from tests.support.web import (
    CSRF_HEADERS,
    OFFLINE_ENGINE,
    OPENAPI_PATH,
    READ_TOKEN,
    TOKEN,
    bearer,
    get_status,
    make_client,
)

pytestmark = pytest.mark.extended


def test_tokens_are_compared_in_constant_time(monkeypatch: pytest.MonkeyPatch) -> None:
    compared: list[tuple[bytes, bytes]] = []

    def compare(submitted: bytes, expected: bytes) -> bool:
        compared.append((submitted, expected))
        return submitted == expected

    monkeypatch.setattr("hmac.compare_digest", compare)
    app = make_client(token=TOKEN, read_token=READ_TOKEN)

    assert get_status(app, headers=bearer(TOKEN)) == 200
    # The second token is compared even though the first one matched.
    assert compared == [(TOKEN.encode(), TOKEN.encode()), (TOKEN.encode(), READ_TOKEN.encode())]


def test_authorize_exception_denies_access(caplog: pytest.LogCaptureFixture) -> None:
    def authorize(_environ: Any) -> Grant | None:
        raise RuntimeError("the session store is down")

    response = make_client(authorize=authorize).get(OPENAPI_PATH)

    assert response.status_code == 500
    assert "store" not in response.text
    assert "RuntimeError: the session store is down" in caplog.text


@pytest.mark.parametrize("result", [True, False, Role.WRITE])
def test_authorize_must_return_grant_or_none(result: Any, caplog: pytest.LogCaptureFixture) -> None:
    app = make_client(authorize=lambda _: result, anonymous=Role.WRITE)

    response = app.get(OPENAPI_PATH, headers=LOCAL_HEADERS)

    assert response.status_code == 500
    assert "paths" not in response.text
    assert f"TypeError: authorize must return a Grant or None, got {result!r}" in caplog.text


def test_read_only_overrides_every_role(engine: Engine) -> None:
    (job_id,) = insert_jobs(engine, "pending")
    path = f"/api/jobs/{job_id}/cancel"
    full_access = {"authorize": lambda _: Grant(Role.WRITE, "ada"), "anonymous": Role.WRITE}
    app = make_client(source=engine, token=TOKEN, read_only=True, **full_access)

    for headers in (bearer(), {}, {**LOCAL_HEADERS, **CSRF_HEADERS}):
        assert app.post(path, headers=headers).status_code == 403
    assert get_status(app, f"/api/jobs/{job_id}") == 200


def test_session_requires_valid_signature_token_and_age(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    browser = log_in(create_app(OFFLINE_ENGINE, token=TOKEN))
    name = session_cookie_name()
    value = cookie_value(browser, name)

    def status_with_cookie(value: str, token: str = TOKEN) -> int:
        other = make_client(token=token, read_token=READ_TOKEN)
        other.set_cookie(name, value)
        return get_status(other)

    assert status_with_cookie(value) == 200
    assert status_with_cookie(value, token="another" * 3) == 401
    # Change the first character: the last one contains unused Base64 bits.
    signed, _, signature = value.rpartition(".")
    assert status_with_cookie(f"{signed}.{'A' if signature[0] != 'A' else 'B'}{signature[1:]}") == 401
    assert status_with_cookie("") == status_with_cookie("a.b.c") == status_with_cookie("\xff") == 401
    monkeypatch.setattr(auth, "SESSION_SECONDS", -1)
    assert status_with_cookie(value) == 401


def test_session_needs_write_role_and_its_own_csrf_token() -> None:
    app = create_app(OFFLINE_ENGINE, token=TOKEN, read_token=READ_TOKEN)
    browser = log_in(app, READ_TOKEN)

    assert get_status(browser) == 200
    submitted = {"X-CSRF-Token": cookie_value(browser, auth.CSRF_COOKIE)}
    assert browser.post("/api/jobs/cancel", json={"ids": []}, headers=submitted).status_code == 403
    submitted = {"X-CSRF-Token": cookie_value(log_in(app), auth.CSRF_COOKIE)}
    assert log_in(app).post("/api/jobs/cancel", json={"ids": []}, headers=submitted).status_code == 403


@pytest.mark.parametrize("secret", ["", "x" * 21])
def test_short_csrf_token_is_rejected(secret: str) -> None:
    browser = create_app(OFFLINE_ENGINE, anonymous=Role.WRITE).test_client()
    browser.set_cookie(auth.CSRF_COOKIE, secret)

    response = browser.post("/api/jobs/cancel", json={"ids": []}, headers={"X-CSRF-Token": secret})

    assert response.status_code == 403


@pytest.mark.parametrize("role", [False, True, "write"])
def test_only_a_role_grants_access(role: Any, caplog: pytest.LogCaptureFixture) -> None:
    assert get_status(make_client(anonymous=role), headers=LOCAL_HEADERS) == 404
    assert get_status(make_client(anonymous=role, token=TOKEN), headers=LOCAL_HEADERS) == 401
    assert get_status(make_client(authorize=lambda _: Grant(role, "ada"))) == 403
    assert ("grants no access" in caplog.text) is bool(role)


def test_guessing_cannot_flood_the_log(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    client = make_client(token=TOKEN)

    for number in range(50):
        get_status(client, headers=bearer("guess"), environ_overrides={"REMOTE_ADDR": f"10.0.0.{number}"})
    assert len(caplog.records) == 5

    monkeypatch.setattr(auth, "LOGIN_WINDOW_SECONDS", 0)
    get_status(client, headers=bearer("guess"))
    assert caplog.messages[-1].endswith("(45 earlier rejections were not logged)")
