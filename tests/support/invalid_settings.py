"""Invalid values for each setting, and helpers that collect the resulting problems."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

from sqlalchemy_brooq.config import DURATION, INTEGER, MAX_INTEGER, SETTINGS, TIMEOUT, Config
from sqlalchemy_brooq.errors import ConfigError
from sqlalchemy_brooq.util.durations import MAX_DURATION

SECOND = timedelta(seconds=1)
DURATIONS = [name for name, setting in SETTINGS.items() if setting.kind in (DURATION, TIMEOUT)]
INTEGERS = [name for name, setting in SETTINGS.items() if setting.kind is INTEGER]

#: The values that the constructor rejects, by setting.
INVALID_VALUES: dict[str, list[object]] = {
    **{name: [True, "4", 2.0, -1, MAX_INTEGER + 1] for name in INTEGERS},
    **{name: [30, 1.5, True, "30", "-1s", "", "1h1h", -SECOND, MAX_DURATION + SECOND] for name in DURATIONS},
    "wakeup": ["notify", "LISTEN", "", 1, None],
    "listen_address": ["8090", "127.0.0.1", ":8090", "127.0.0.1:65536", "::1:8090", "0.0.0.0:8090", 8090, None],
    "allow_public": [1, "yes", None],
    "api_token": [1, b"bytes", "line\nbreak", " space", "\udcff", "x" * 5_000],
}


def config_problems(**settings: Any) -> tuple[str, ...]:
    """Return the problems with *settings*; fail if there are none."""
    with pytest.raises(ConfigError) as excinfo:
        Config(**settings)
    return excinfo.value.problems
