"""The search form and pagination."""

from __future__ import annotations

from html import unescape

import pytest
from flask.testing import FlaskClient
from hypothesis import given
from hypothesis import strategies as st
from werkzeug.datastructures import MultiDict

from sqlalchemy_brooq.web import Role
from sqlalchemy_brooq.web.forms import MAX_CURSORS, Pagination, SearchForm
from tests.support.web import make_client


@pytest.fixture(scope="module")
def client() -> FlaskClient:
    return make_client(anonymous=Role.READ)


@pytest.mark.extended
@given(st.integers(1, 40))
def test_previous_link_never_leads_to_wrong_page(page_count: int) -> None:
    page = Pagination()
    for number in range(1, page_count):
        page = Pagination.parse(MultiDict(page.advance(f"cursor{number}").params))
    assert page.number == page_count
    steps = 0
    while (previous := page.previous) is not None:
        assert previous.number == page.number - 1
        assert previous.cursor == (f"cursor{previous.number - 1}" if previous.number > 1 else None)
        page, steps = previous, steps + 1

    assert steps == min(page_count - 1, MAX_CURSORS if page_count - 1 <= MAX_CURSORS else MAX_CURSORS - 1)


def test_form_keeps_only_filled_fields() -> None:
    fields = MultiDict(
        [("topic", " a "), ("key", ""), ("state", "done"), ("state", "dead"), ("clock", "ended"), ("x", "y")]
    )

    form = SearchForm.parse(fields)

    assert form.params == {"topic": "a", "state": ["done", "dead"]}
    assert not form.cancelable_states
    assert form.replayable_states == {"done", "dead"}


def test_invalid_filter_is_named_with_its_choices(client: FlaskClient) -> None:
    assert "The filter 'state' should be 'pending', " in unescape(client.get("/jobs?state=gone").text)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("query", "message"),
    [
        ("since=yesterday", "The filter 'since' should be a timestamp"),
        ("clock=ended&within=soon", "The filter 'within' should be"),
        ("clock=created&until=soon", "The filter 'until' should be a timestamp"),
        ("clock=wall&within=1h", "The filter 'clock' should be 'changed', "),
        ("hide_replayed=maybe&order=any", "The filter 'hide_replayed' should be a valid boolean."),
        ("path=a", "both a payload path and a payload value"),
        ("after=nonsense", "Invalid cursor"),
        ("state=pending&clock=ended&within=1h", "finished"),
        ("within=1h&since=2026-01-01T00:00", "not both"),
        ("since=0001-01-01T00:00%2B14:00", "The filter 'since' should be a timestamp"),
    ],
)
def test_invalid_search_redisplays_form_with_error(client: FlaskClient, query: str, message: str) -> None:
    response = client.get(f"/jobs?{query}")

    assert response.status_code == 422
    assert message in unescape(response.text)
    assert 'id="filter-submit"' in response.text
