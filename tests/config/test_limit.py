"""Declaring a `Limit`, and registering its members."""

from __future__ import annotations

from typing import Any, Final

import pytest

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.config.options import LIMITS

CRM: Final = brooq.Limit("crm", rate_limit="10/s")
ORDERED: Final = brooq.Limit("ordered", fifo=True)


def handle(claim: brooq.Claim) -> None: ...


def test_limit_is_a_value() -> None:
    limit = brooq.Limit("crm", rate_limit="10/s", fifo=False, global_concurrency=None)

    assert (limit, hash(limit), limit.name) == (CRM, hash(CRM), "crm")
    assert limit != brooq.Limit("crm", rate_limit="9/s")
    assert repr(limit) == "Limit('crm', rate_limit='10/s')"
    assert set(brooq.LimitKeywords.__annotations__) == set(LIMITS)


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("CRM", {"fifo": True}, "name: must be 1 to 255 characters .* got 'CRM'"),
        ("c" * 256, {"fifo": True}, "name: must be"),
        (None, {"fifo": True}, "name: must be .* got None"),
        ("crm", {}, "at least one option"),
        ("crm", {"fifo": False}, "at least one option"),
        ("crm", {"global_concurrency": 0}, "global_concurrency: must be at least 1, got 0"),
        ("crm", {"rate_limit": "fast"}, "rate_limit: .* got 'fast'"),
        ("crm", {"rate_burst": 5}, "rate_burst: has no effect without a rate_limit"),
        ("crm", {"fifo": True, "key_concurrency": 2}, "key_concurrency: has no effect with fifo"),
        ("crm", {"rate_limt": "1/s"}, "rate_limt: unknown option of a Limit, did you mean rate_limit"),
        ("crm", {"max_attempts": 3}, "max_attempts: unknown option of a Limit"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_invalid_limit(name: Any, options: dict[str, Any], message: str) -> None:
    with pytest.raises(brooq.ConfigError, match=message) as caught:
        brooq.Limit(name, **options)

    assert len(caught.value.problems) == 1


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"limit": "crm"}, "limit: must be a Limit, such as .* got 'crm'"),
        ({"limit": ORDERED, "key_rate_limit": "1/s"}, "key_rate_limit: a task and its Limit cannot both limit keys"),
        ({"limit": CRM, "concurrency_key": "k"}, "concurrency_key: has no effect without .* on the task or its Limit"),
    ],
    ids=["name", "keys", "unused key"],
)
def test_invalid_member(options: dict[str, Any], message: str) -> None:
    with pytest.raises(brooq.ConfigError, match=message):
        brooq.Queue().task("t", **options)(lambda: None)


@pytest.mark.parametrize(
    ("topic", "options", "message"),
    [
        ("other", {"limit": brooq.Limit("crm", rate_limit="9/s")}, "pass the same Limit to both, or rename one"),
        ("crm", {}, "has the name of the topic 'crm', which is not a member"),
        ("crm", {"limit": ORDERED}, "has the name of the topic 'crm', which is not a member"),
    ],
    ids=["unequal", "topic", "member of another"],
)
def test_name_has_one_meaning(topic: str, options: dict[str, Any], message: str) -> None:
    registrations: list[tuple[str, dict[str, Any]]] = [("member", {"limit": CRM}), (topic, options)]
    for (first, first_options), (second, second_options) in (registrations, registrations[::-1]):
        queue = brooq.Queue()
        queue.register(first, handle, **first_options)
        with pytest.raises(brooq.RegistrationError, match=message):
            queue.register(second, handle, **second_options)
        assert list(queue.topics) == [first]


def test_member_may_have_the_name_of_its_limit_unless_it_has_limits() -> None:
    brooq.Queue().register("crm", handle, limit=CRM)

    with pytest.raises(brooq.RegistrationError, match="which has limits of its own: rename the Limit"):
        brooq.Queue().register("crm", handle, limit=CRM, local_concurrency=1)
