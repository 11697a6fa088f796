"""Redaction and indentation of generated and deeply nested JSON."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sqlalchemy_brooq.admin.redact import HIDDEN, RawJson, Redactor, indent_json

pytestmark = pytest.mark.extended


NAMES = st.sampled_from(["a", "b", "secret", "SECRET", "card", "number", '"', "\\", "é", ""])


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text() | st.sampled_from(["secret", "{", '"}']),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(NAMES, inner, max_size=4),
    max_leaves=12,
)


def redact_decoded(value: Any, path: tuple[str, ...] = ()) -> Any:
    """A reference implementation for the masks ``secret`` and ``card.number``."""
    if path and (path[-1].lower() == "secret" or path[-2:] == ("card", "number")):
        return HIDDEN
    if isinstance(value, dict):
        return {name: redact_decoded(item, (*path, name)) for name, item in value.items()}
    return [redact_decoded(item, path) for item in value] if isinstance(value, list) else value


@given(VALUES, st.sampled_from([None, 4]))
def test_only_masked_fields_are_hidden(value: Any, indent: int | None) -> None:
    redacted = Redactor(["Secret", "card.number"]).redact(RawJson(json.dumps(value, indent=indent)))

    assert json.loads(redacted.text) == redact_decoded(value)


def test_nesting_beyond_recursion_limit() -> None:
    deep = '{"a":' * 50_000 + '{"secret":1}' + "}" * 50_000

    assert Redactor(["secret"]).redact(RawJson(deep)).text == deep.replace('"secret":1', f'"secret":"{HIDDEN}"')


@given(VALUES)
def test_indentation_keeps_the_value(value: Any) -> None:
    indented = indent_json(RawJson(json.dumps(value))).text

    assert json.loads(indented) == value
    assert indented == json.dumps(value, indent=4) or " " * 44 in json.dumps(value, indent=4)
