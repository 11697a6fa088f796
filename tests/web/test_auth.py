"""Tokens, sessions, anonymous access, CSRF protection and security headers."""

from __future__ import annotations

from typing import Any
from uuid import uuid4

import pytest
from flask import Flask
from sqlalchemy import Engine
from werkzeug.exceptions import TooManyRequests

from sqlalchemy_brooq import Config, ConfigError, Queue
from sqlalchemy_brooq.web import Grant, Role, auth, create_app
from sqlalchemy_brooq.web.backend import audit_log
from tests.support.dashboard import LOCAL_HEADERS, cookie_value, log_in, session_cookie_name, submit_login
from tests.support.rows import insert_jobs
from tests.support.web import (
    CSRF_HEADERS,
    CSRF_TOKEN,
    OFFLINE_ENGINE,
    OPENAPI_PATH,
    READ_TOKEN,
    TOKEN,
    bearer,
    get_status,
    make_client,
)


@pytest.fixture(scope="module")
def apps() -> dict[str, Flask]:
    """One application per authentication method."""
    return {
        "token": create_app(OFFLINE_ENGINE, token=TOKEN, read_token=READ_TOKEN),
        "authorize": create_app(OFFLINE_ENGINE, authorize=lambda _: Grant(Role.WRITE, "ada")),
        "anonymous": create_app(OFFLINE_ENGINE, anonymous=Role.WRITE),
    }


@pytest.mark.parametrize("path", ["/", "/api/jobs", pytest.param("/static/app.css", marks=pytest.mark.extended)])
def test_unconfigured_app_returns_404(path: str) -> None:
    closed = make_client()

    assert (
        get_status(closed, path)
        == get_status(closed, path, headers=bearer())
        == get_status(closed, path, headers=LOCAL_HEADERS)
        == 404
    )
    assert closed.post(path, headers=CSRF_HEADERS).status_code == 404


@pytest.mark.parametrize(
    "header",
    [
        "",
        pytest.param("Bearer ", marks=pytest.mark.extended),
        pytest.param(f"Basic {TOKEN}", marks=pytest.mark.extended),
        f"Bearer {TOKEN[:-1]}",
        pytest.param("Bearer ÿ", marks=pytest.mark.extended),
    ],
)
def test_invalid_token_is_rejected(apps: dict[str, Flask], header: str) -> None:
    app = apps["token"].test_client()
    environ = {"HTTP_AUTHORIZATION": header.encode().decode("latin-1")}

    response = app.get(OPENAPI_PATH, environ_overrides=environ)

    assert (response.status_code, response.headers["WWW-Authenticate"]) == (401, "Bearer")
    assert TOKEN not in response.text


def test_every_route_is_protected(apps: dict[str, Flask]) -> None:
    app = apps["token"]
    client, browser = app.test_client(), log_in(app)
    values = {"job_id": uuid4(), "topic": "mail", "name": "digest", "action": "pause"}

    for rule in app.url_map.iter_rules():
        if rule.endpoint in ("static", "views.login", "views.logout"):
            continue
        path = app.url_map.bind("localhost").build(rule.endpoint, {name: values[name] for name in rule.arguments})
        if "POST" in (rule.methods or ()):
            assert client.post(path).status_code == 401, path
            assert "read-only access" in client.post(path, headers=bearer(READ_TOKEN)).text, path
            assert "CSRF verification failed" in browser.post(path).text, path
        else:
            assert client.get(path).status_code == (401 if path.startswith("/api/") else 302), path


def test_single_string_is_not_taken_for_masks_of_one_letter() -> None:
    with pytest.raises(TypeError, match="masks must be a list"):
        create_app(OFFLINE_ENGINE, masks="password")


def test_authorize_callback_controls_access() -> None:
    def authorize(environ: Any) -> Grant | None:
        user = environ.get("HTTP_X_USER")
        return Grant(Role.READ, user) if user else None

    app = make_client(authorize=authorize)
    app.set_cookie(auth.CSRF_COOKIE, CSRF_TOKEN)

    assert get_status(app) == 403
    assert get_status(app, headers={"X-User": "ada"}) == 200
    assert app.post("/api/jobs/cancel", json={"ids": []}, headers={"X-User": "ada", **CSRF_HEADERS}).status_code == 403


@pytest.mark.parametrize(
    ("host", "address"),
    [
        ("localhost:8091", "127.0.0.1"),
        pytest.param("127.9.9.9:1", "::ffff:127.0.0.1", marks=pytest.mark.extended),
        pytest.param("[::1]:8091", "::1", marks=pytest.mark.extended),
    ],
)
def test_anonymous_access_allows_loopback(apps: dict[str, Flask], host: str, address: str) -> None:
    app = apps["anonymous"].test_client()

    assert get_status(app, headers={"Host": host}, environ_overrides={"REMOTE_ADDR": address}) == 200


@pytest.mark.parametrize(
    ("address", "headers"),
    [
        ("10.0.0.1", {"Host": "localhost"}),
        ("", {"Host": "localhost"}),
        ("127.0.0.1", {"Host": "evil.example"}),  # DNS rebinding
        ("127.0.0.1", {"Host": "127.0.0.1.evil.example"}),
        ("127.0.0.1", {"Host": "[::1"}),
        ("127.0.0.1", {"Host": "localhost", "X-Forwarded-For": "10.0.0.1"}),
        ("127.0.0.1", {"Host": "localhost", "Forwarded": "for=10.0.0.1"}),
        ("127.0.0.1", {"Host": "localhost", "X-Real-IP": "10.0.0.1"}),
        ("127.0.0.1", {"Host": "localhost", "Via": "1.1 proxy"}),
        ("127.0.0.1", {"Host": "localhost", "X-Forwarded-Host": "jobs.example"}),
        ("127.0.0.1", {"Host": "localhost", "CF-Connecting-IP": "10.0.0.1"}),
    ],
)
def test_anonymous_access_rejects_remote_and_proxied_requests(
    apps: dict[str, Flask], address: str, headers: dict[str, str]
) -> None:
    app = apps["anonymous"].test_client()

    assert get_status(app, headers=headers, environ_overrides={"REMOTE_ADDR": address}) in (400, 403)


@pytest.mark.parametrize(
    ("path", "expected"), [(OPENAPI_PATH, 200), pytest.param("/api/jobs", 503, marks=pytest.mark.extended)]
)
def test_responses_have_security_headers(path: str, expected: int) -> None:
    response = make_client(token=TOKEN).get(path, headers=bearer())

    assert response.status_code == expected
    policy = dict(part.strip().split(" ", 1) for part in response.headers["Content-Security-Policy"].split(";"))
    assert policy["default-src"] == policy["frame-ancestors"] == policy["base-uri"] == "'none'"
    assert policy["script-src"] == policy["style-src"] == policy["form-action"] == "'self'"
    assert response.headers["X-Content-Type-Options"] == "nosniff"
    assert response.headers["Referrer-Policy"] == "same-origin"
    assert response.headers["Cache-Control"] == "no-store"
    assert "Access-Control-Allow-Origin" not in response.headers
    assert make_client().get("/").headers["X-Frame-Options"] == "DENY"


def test_session_cookie_attributes() -> None:
    browser = log_in(create_app(OFFLINE_ENGINE, token=TOKEN), base_url="https://jobs.example")
    name = session_cookie_name()
    cookie = browser.get_cookie(name, domain="jobs.example")

    assert cookie is not None
    assert (cookie.http_only, cookie.same_site, cookie.secure, cookie.path) == (True, "Lax", True, "/")
    assert cookie.max_age == 12 * 60 * 60
    assert TOKEN not in cookie.value
    assert get_status(browser, base_url="https://jobs.example") == 200
    browser.post(
        "/logout",
        data={"csrf_token": cookie_value(browser, auth.CSRF_COOKIE, "jobs.example")},
        base_url="https://jobs.example",
    )
    assert get_status(browser, base_url="https://jobs.example") == 401


@pytest.mark.parametrize(
    ("method", "headers", "expected"),
    [
        ("token", {}, 403),
        ("authorize", {}, 403),
        ("anonymous", {"X-CSRF-Token": "y" * 22}, 403),
        ("token", CSRF_HEADERS, 200),
        ("authorize", {**CSRF_HEADERS, "Sec-Fetch-Site": "same-origin", "Origin": "https://renamed.by.a.proxy"}, 200),
        ("token", {**CSRF_HEADERS, "Sec-Fetch-Site": "cross-site"}, 403),
        ("authorize", {**CSRF_HEADERS, "Sec-Fetch-Site": "same-site"}, 403),
        ("anonymous", {**CSRF_HEADERS, "Origin": "http://localhost"}, 200),
        ("anonymous", {**CSRF_HEADERS, "Origin": "http://evil.example"}, 403),
        ("token", {**CSRF_HEADERS, "Origin": "http://localhost:1"}, 403),
        ("authorize", {**CSRF_HEADERS, "Origin": "null"}, 403),
        ("anonymous", {**CSRF_HEADERS, "Origin": "http://[::1"}, 403),
    ],
)
def test_csrf_protection(apps: dict[str, Flask], method: str, headers: dict[str, str], expected: int) -> None:
    app = apps[method]
    browser = log_in(app) if method == "token" else app.test_client()
    browser.set_cookie(auth.CSRF_COOKIE, CSRF_TOKEN)

    assert browser.post("/api/jobs/cancel", json={"ids": []}, headers=headers).status_code == expected
    if expected == 200:
        form = {"csrf_token": CSRF_TOKEN}
        assert browser.post("/api/jobs/cancel", data=form).status_code == 415  # passes the check, but is not JSON


def test_failed_logins_are_throttled() -> None:
    app = create_app(OFFLINE_ENGINE, token=TOKEN)
    browser = app.test_client()
    browser.get("/login")
    submitted = {"csrf_token": cookie_value(browser, auth.CSRF_COOKIE)}

    codes = [
        browser.post("/login", data={**submitted, "token": str(n)}).status_code for n in range(auth.MAX_LOGIN_FAILURES)
    ]
    response = browser.post("/login", data={**submitted, "token": TOKEN})

    assert codes == [401] * auth.MAX_LOGIN_FAILURES
    assert response.status_code == 429
    assert 0 < int(response.headers["Retry-After"]) <= auth.LOGIN_WINDOW_SECONDS
    other_ip = browser.post("/login", data={**submitted, "token": TOKEN}, environ_overrides={"REMOTE_ADDR": "10.0.0.2"})
    assert other_ip.status_code == 303
    assert get_status(app.test_client(), headers=bearer()) == 200


def test_throttle_expires_and_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    throttle = auth.LoginThrottle(lambda: now)
    for _ in range(auth.MAX_LOGIN_FAILURES):
        throttle.check("a")
        throttle.record_failure("a")
    with pytest.raises(TooManyRequests, match="Try again in 61 s"):
        throttle.check("a")
    now = auth.LOGIN_WINDOW_SECONDS
    throttle.check("a")

    monkeypatch.setattr(auth, "MAX_THROTTLED_CLIENTS", 3)
    for address in "bcde":
        throttle.record_failure(address)
    assert set(throttle._failures) == {"c", "d", "e"}


@pytest.mark.parametrize("target", ["//evil.example", "/\\evil.example", "https://evil.example", "/a\r\nb"])
def test_login_prevents_open_redirect(apps: dict[str, Flask], target: str) -> None:
    response = submit_login(apps["token"].test_client(), target=target)

    assert (response.status_code, response.headers["Location"]) == (303, "/")


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"token": "x" * 15}, "token must have at least 16 characters"),
        ({"read_token": "x" * 15}, "read_token must have at least 16 characters"),
        ({"source": Queue(OFFLINE_ENGINE, Config(api_token="x" * 15))}, "token must have at least 16 characters"),
        ({"token": TOKEN, "read_token": TOKEN}, "read_token must differ from token"),
    ],
)
def test_unsafe_tokens_are_refused(options: dict[str, Any], problem: str) -> None:
    with pytest.raises(ConfigError, match=problem):
        make_client(**options)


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


@pytest.mark.extended
def test_authorize_exception_denies_access(caplog: pytest.LogCaptureFixture) -> None:
    def authorize(_environ: Any) -> Grant | None:
        raise RuntimeError("the session store is down")

    response = make_client(authorize=authorize).get(OPENAPI_PATH)

    assert response.status_code == 500
    assert "store" not in response.text
    assert "RuntimeError: the session store is down" in caplog.text


@pytest.mark.parametrize(
    "result",
    [pytest.param(True, marks=pytest.mark.extended), False, pytest.param(Role.WRITE, marks=pytest.mark.extended)],
)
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


def test_session_of_the_read_token_cannot_be_renamed(apps: dict[str, Flask]) -> None:
    read_cookie = submit_login(apps["token"].test_client(), READ_TOKEN).headers["Set-Cookie"]
    name, _, value = read_cookie.partition(";")[0].partition("=")

    for cookie_name, expected in ((name, 200), (session_cookie_name(), 401)):
        browser = apps["token"].test_client()
        browser.set_cookie(cookie_name, value)
        assert get_status(browser) == expected


def test_login_needs_a_csrf_token(apps: dict[str, Flask]) -> None:
    assert apps["token"].test_client().post("/login", data={"token": TOKEN}).status_code == 403


def test_session_needs_write_role_and_its_own_csrf_token() -> None:
    app = create_app(OFFLINE_ENGINE, token=TOKEN, read_token=READ_TOKEN)
    browser = log_in(app, READ_TOKEN)

    assert get_status(browser) == 200
    submitted = {"X-CSRF-Token": cookie_value(browser, auth.CSRF_COOKIE)}
    assert browser.post("/api/jobs/cancel", json={"ids": []}, headers=submitted).status_code == 403
    submitted = {"X-CSRF-Token": cookie_value(log_in(app), auth.CSRF_COOKIE)}
    assert log_in(app).post("/api/jobs/cancel", json={"ids": []}, headers=submitted).status_code == 403


@pytest.mark.parametrize("secret", [pytest.param("", marks=pytest.mark.extended), "x" * 21])
def test_short_csrf_token_is_rejected(secret: str) -> None:
    browser = create_app(OFFLINE_ENGINE, anonymous=Role.WRITE).test_client()
    browser.set_cookie(auth.CSRF_COOKIE, secret)

    response = browser.post("/api/jobs/cancel", json={"ids": []}, headers={"X-CSRF-Token": secret})

    assert response.status_code == 403


@pytest.mark.parametrize(
    "role", [False, pytest.param(True, marks=pytest.mark.extended), pytest.param("write", marks=pytest.mark.extended)]
)
def test_only_a_role_grants_access(role: Any, caplog: pytest.LogCaptureFixture) -> None:
    assert get_status(make_client(anonymous=role), headers=LOCAL_HEADERS) == 404
    assert get_status(make_client(anonymous=role, token=TOKEN), headers=LOCAL_HEADERS) == 401
    assert get_status(make_client(authorize=lambda _: Grant(role, "ada"))) == 403
    assert ("grants no access" in caplog.text) is bool(role)


def test_sign_ins_and_rejected_tokens_are_logged(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit_log, "disabled", True)  # as after the application's dictConfig()
    browser = make_client(token=TOKEN)

    get_status(browser, headers=bearer("guess"))
    submit_login(browser, "guess")
    submit_login(browser)

    assert caplog.messages == [
        "rejected a bearer token from 127.0.0.1",
        "rejected a sign-in from 127.0.0.1",
        "token at 127.0.0.1 signed in",
    ]


def test_guessing_cannot_flood_the_log(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    client = make_client(token=TOKEN)

    for number in range(50):
        get_status(client, headers=bearer("guess"), environ_overrides={"REMOTE_ADDR": f"10.0.0.{number}"})
    assert len(caplog.records) == 5

    monkeypatch.setattr(auth, "LOGIN_WINDOW_SECONDS", 0)
    get_status(client, headers=bearer("guess"))
    assert caplog.messages[-1].endswith("(45 earlier rejections were not logged)")
