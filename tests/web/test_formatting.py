"""Template filters."""

from __future__ import annotations

import re
from datetime import timedelta
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sqlalchemy_brooq.web import formatting


@pytest.mark.parametrize(
    ("duration", "expected"),
    [
        (None, "\N{EN DASH}"),
        (0.0004, "1ms"),
        (1.25, "1.25s"),
        (59, "59s"),
        (3725, "1h 2m"),
        (timedelta(days=3, hours=4, minutes=5), "3d 4h"),
        (-5, "0s"),
    ],
)
def test_format_duration(duration: Any, expected: str) -> None:
    assert formatting.format_duration(duration) == expected


@pytest.mark.extended
@given(st.text())
def test_sanitize_removes_markup_and_invisible_characters(value: str) -> None:
    escaped = str(formatting.sanitize(value))

    assert re.fullmatch(r'(?:[^<>"\']|<span class="codepoint">U\+[0-9A-F]{4,6}</span>)*', escaped, re.DOTALL)
    assert not any(formatting._is_invisible(character) for character in escaped)


def test_sanitize_shows_bidi_override_as_code_point() -> None:
    assert formatting.sanitize("a\u202eb") == 'a<span class="codepoint">U+202E</span>b'


@pytest.mark.parametrize(("fraction", "expected"), [(None, "\N{EN DASH}"), (0.0004, "<0.1%"), (0.073, "7.3%")])
def test_format_percent(fraction: float | None, expected: str) -> None:
    assert formatting.format_percent(fraction) == expected
