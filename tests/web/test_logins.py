"""Logins of browsers: cookies, forms, and wrong tokens."""

from __future__ import annotations

from typing import Any

import pytest
from flask.testing import FlaskClient

from sqlalchemy_brooq.web import Grant, Role, auth, create_app, current
from tests.support.web import CSRF, NOWHERE, OURS, READ_TOKEN, TOKEN, bearer, client, code, cookie, logged_in


def test_a_login_is_a_cookie_that_no_script_sees_and_no_form_of_another_site_sends() -> None:
    browser = logged_in(create_app(NOWHERE, token=TOKEN), base_url="https://jobs.example")
    name = next(iter(create_app(NOWHERE, token=TOKEN).extensions[current.EXTENSION]["access"].cookies))
    found = browser.get_cookie(name, domain="jobs.example")

    assert found is not None
    assert (found.http_only, found.same_site, found.secure, found.path) == (True, "Lax", True, "/")
    assert found.max_age == auth.SESSION
    assert TOKEN not in found.value
    assert code(browser, base_url="https://jobs.example") == 200
    browser.post("/logout", data={"csrf_token": csrf(browser)}, base_url="https://jobs.example")
    assert code(browser, base_url="https://jobs.example") == 401


def csrf(browser: FlaskClient) -> str:
    found = browser.get_cookie(auth.CSRF_COOKIE, domain="jobs.example")
    assert found is not None
    return found.value


def test_cookies_stay_below_the_prefix_and_without_tls_are_not_secure() -> None:
    browser = create_app(NOWHERE, token=TOKEN).test_client()

    answer = browser.get("/login", environ_overrides={"SCRIPT_NAME": "/queue"})

    (header,) = answer.headers.getlist("Set-Cookie")
    assert header.endswith("; HttpOnly; Path=/queue; SameSite=Lax")
    assert "Secure" not in header


@pytest.mark.slow
def test_a_login_holds_in_every_process_and_no_longer_than_the_token_and_half_a_day(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    browser = logged_in(create_app(NOWHERE, token=TOKEN))
    (name,) = create_app(NOWHERE, token=TOKEN).extensions[current.EXTENSION]["access"].cookies
    value = cookie(browser, name)

    def opened(value: str, token: str = TOKEN) -> int:
        other = client(token=token, read_token=READ_TOKEN)
        other.set_cookie(name, value)
        return code(other)

    assert opened(value) == 200
    assert opened(value, token="another") == 401  # noqa: S106
    # Not the last letter: some of its bits stand for nothing.
    signed, _, signature = value.rpartition(".")
    assert opened(f"{signed}.{'A' if signature[0] != 'A' else 'B'}{signature[1:]}") == 401
    assert opened("") == opened("a.b.c") == opened("\xff") == 401
    monkeypatch.setattr(auth, "SESSION", -1)
    assert opened(value) == 401


@pytest.mark.parametrize("options", [{"read_only": True}, {"read_token": READ_TOKEN}])
def test_who_may_only_read_can_end_that(options: dict[str, Any]) -> None:
    app = create_app(NOWHERE, **{"token": TOKEN, **options})
    browser = logged_in(app, options.get("read_token", TOKEN))

    assert browser.post("/logout").status_code == 403
    assert code(browser) == 200
    given = {"csrf_token": cookie(browser, auth.CSRF_COOKIE)}
    assert browser.post("/logout", data=given).status_code == 303
    assert code(browser) == 401


def test_odd_cookies_of_others_log_nobody_out() -> None:
    browser = logged_in(create_app(NOWHERE, token=TOKEN))
    (name,) = create_app(NOWHERE, token=TOKEN).extensions[current.EXTENSION]["access"].cookies
    header = f'a b=c d; {{"x": 1}}; é=\xff; ; {name}={cookie(browser, name)}; z'

    other = create_app(NOWHERE, token=TOKEN).test_client(use_cookies=False)
    assert code(other, environ_overrides={"HTTP_COOKIE": header}) == 200


def test_the_login_of_a_reader_reads_alone() -> None:
    app = create_app(NOWHERE, token=TOKEN, read_token=READ_TOKEN)
    browser = logged_in(app, READ_TOKEN)

    assert code(browser) == 200
    given = {"X-CSRF-Token": cookie(browser, auth.CSRF_COOKIE)}
    assert browser.post("/api/jobs/cancel", json={"ids": []}, headers=given).status_code == 403
    given = {"X-CSRF-Token": cookie(logged_in(app), auth.CSRF_COOKIE)}
    assert logged_in(app).post("/api/jobs/cancel", json={"ids": []}, headers=given).status_code == 403


@pytest.mark.parametrize(
    ("headers", "expected"),
    [
        ({}, 403),
        ({"X-CSRF-Token": "y" * 22}, 403),
        ({"X-CSRF-Token": ""}, 403),
        (OURS, 200),
        ({**OURS, "Sec-Fetch-Site": "same-origin"}, 200),
        ({**OURS, "Sec-Fetch-Site": "same-origin", "Origin": "https://renamed.by.a.proxy"}, 200),
        ({**OURS, "Sec-Fetch-Site": "cross-site"}, 403),
        ({**OURS, "Sec-Fetch-Site": "same-site"}, 403),
        ({**OURS, "Sec-Fetch-Site": "none"}, 403),
        ({**OURS, "Origin": "http://localhost"}, 200),
        ({**OURS, "Origin": "http://evil.example"}, 403),
        ({**OURS, "Origin": "http://localhost:1"}, 403),
        ({**OURS, "Origin": "null"}, 403),
        ({**OURS, "Origin": "http://[::1"}, 403),
    ],
)
@pytest.mark.parametrize("how", ["login", "host", "anonymous"])
def test_a_write_has_to_come_from_a_page_of_ours(how: str, headers: dict[str, str], expected: int) -> None:
    ways: dict[str, dict[str, Any]] = {
        "login": {"token": TOKEN},
        "host": {"authorize": lambda _: Grant(Role.WRITE, "ada")},
        "anonymous": {"anonymous": Role.WRITE},
    }
    app = create_app(NOWHERE, **ways[how])
    browser = logged_in(app) if how == "login" else app.test_client()
    browser.set_cookie(auth.CSRF_COOKIE, CSRF)

    assert browser.post("/api/jobs/cancel", json={"ids": []}, headers=headers).status_code == expected
    if expected == 200:
        form = {"csrf_token": CSRF}
        assert browser.post("/api/jobs/cancel", data=form).status_code == 415  # let in, and no JSON


@pytest.mark.parametrize("secret", ["", "x", "x" * 21])
def test_a_short_secret_of_a_form_is_none(secret: str) -> None:
    browser = create_app(NOWHERE, anonymous=Role.WRITE).test_client()
    browser.set_cookie(auth.CSRF_COOKIE, secret)

    answer = browser.post("/api/jobs/cancel", json={"ids": []}, headers={"X-CSRF-Token": secret})

    assert answer.status_code == 403


def test_tokens_are_guessed_slowly() -> None:
    app = create_app(NOWHERE, token=TOKEN)
    browser = app.test_client()
    browser.get("/login")
    given = {"csrf_token": cookie(browser, auth.CSRF_COOKIE)}

    codes = [browser.post("/login", data={**given, "token": str(n)}).status_code for n in range(auth.GUESSES)]
    answer = browser.post("/login", data={**given, "token": TOKEN})

    assert codes == [401] * auth.GUESSES
    assert answer.status_code == 429
    assert 0 < int(answer.headers["Retry-After"]) <= auth.WINDOW
    elsewhere = browser.post("/login", data={**given, "token": TOKEN}, environ_overrides={"REMOTE_ADDR": "10.0.0.2"})
    assert elsewhere.status_code == 303
    assert code(app.test_client(), headers=bearer()) == 200


def test_wrong_tokens_are_forgotten_after_a_while_and_of_too_many_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    guesses = auth.Guesses(lambda: now)
    for _ in range(auth.GUESSES):
        guesses.check("a")
        guesses.note("a")
    with pytest.raises(auth.Throttled, match="try again in 61 s"):
        guesses.check("a")
    now = auth.WINDOW
    guesses.check("a")

    monkeypatch.setattr(auth, "ADDRESSES", 3)
    for address in "bcde":
        guesses.note(address)
    assert set(guesses._times) == {"c", "d", "e"}
