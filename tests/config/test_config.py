"""`Config`: defaults, derived defaults and `dataclasses.replace`."""

from __future__ import annotations

import dataclasses
from datetime import timedelta
from typing import Any, assert_type

import pytest

from sqlalchemy_brooq.config import Config

TOKEN = "s3cr3t-t0k3n"  # noqa: S105


# -- values


def test_durations_are_stored_as_timedelta() -> None:
    config = Config(lease="30s", shutdown_grace=timedelta(seconds=3), retention_ttl=0)

    assert_type(config.lease, timedelta)
    assert config.lease == timedelta(seconds=30)
    assert config.shutdown_grace == timedelta(seconds=3)
    assert config.retention_ttl == timedelta(0)


def test_config_is_frozen() -> None:
    with pytest.raises(dataclasses.FrozenInstanceError):
        Config().workers = 3  # type: ignore[misc]


@pytest.mark.parametrize(
    ("address", "listen"),
    [
        ("127.8.8.8:0", ("127.8.8.8", 0)),
        ("localhost:65535", ("localhost", 65535)),
        ("[::1]:8090", ("::1", 8090)),
        ("off", None),
    ],
)
def test_listen_returns_host_and_port(address: str, listen: tuple[str, int] | None) -> None:
    assert Config(listen_address=address).listen == listen


def test_repr_masks_token() -> None:
    shown = repr(Config(api_token=TOKEN, lease="90s", workers=3))

    assert TOKEN not in shown
    assert shown.startswith("Config(workers=3, prefetch='auto', poll_interval='1s', ")
    assert "lease='1m30s'" in shown
    assert shown.endswith("allow_public=False, api_token='***')")


def test_empty_token_is_none() -> None:
    assert Config(api_token="").api_token is None


# -- derived defaults


def test_reaper_period_derives_from_lease() -> None:
    assert Config(lease="30s").reaper_period == timedelta(seconds=7.5)
    assert Config(lease="4s").reaper_period == timedelta(seconds=5)


@pytest.mark.parametrize(
    ("settings", "period"),
    [
        ({"retention_ttl": "1d"}, timedelta(minutes=14, seconds=24)),
        ({"retention_ttl": "5m"}, timedelta(minutes=1)),
        ({"retention_ttl": "0"}, timedelta(minutes=1)),
        ({"retention_ttl_done": "10h"}, timedelta(minutes=6)),
        ({"retention_ttl_done": "0"}, timedelta(hours=1)),
        ({"retention_ttl": "0", "retention_ttl_dead": "10h"}, timedelta(minutes=6)),
        ({"retention_ttl": "1d", "retention_period": "0"}, timedelta(minutes=14, seconds=24)),
        ({"retention_period": "3s"}, timedelta(seconds=3)),
    ],
)
def test_retention_period_derives_from_shortest_ttl(settings: dict[str, Any], period: timedelta) -> None:
    assert Config(**settings).retention_period == period


def test_ttl_per_state() -> None:
    config = Config(retention_ttl="1d", retention_ttl_done="0", retention_ttl_dead="90d")

    assert config.retention_ttl_done == timedelta(0)
    assert config.retention_ttl_dead == timedelta(days=90)
    assert config.retention_ttl_canceled == timedelta(days=1)


# -- copies


def test_replace_recomputes_derived_defaults() -> None:
    after = dataclasses.replace(
        dataclasses.replace(Config(watchdog_grace="9s"), workers=3),
        lease=timedelta(minutes=1),
        retention_ttl=timedelta(days=1),
    )

    assert after == Config(workers=3, watchdog_grace="9s", lease="1m", retention_ttl="1d")
    assert after.reaper_period == timedelta(seconds=15)


def test_replace_can_pin_derived_value() -> None:
    before = Config(lease="2m")

    after = dataclasses.replace(before, lease=timedelta(hours=1), watchdog_grace=before.watchdog_grace)
    later = dataclasses.replace(after, lease=timedelta(minutes=3))

    assert after.watchdog_grace == later.watchdog_grace == timedelta(minutes=2)
    assert later.reaper_period == timedelta(seconds=45)
