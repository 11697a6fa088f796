"""Redaction and serialization of raw JSON."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sqlalchemy_brooq.admin.redact import HIDDEN, RawJson, Redactor, indent_json, to_json
from sqlalchemy_brooq.states import OPAQUE_KEY

NAMES = st.sampled_from(["a", "b", "secret", "SECRET", "card", "number", '"', "\\", "é", ""])


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text() | st.sampled_from(["secret", "{", '"}']),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(NAMES, inner, max_size=4),
    max_leaves=12,
)


@pytest.mark.parametrize(
    ("document", "redacted"),
    [
        ('{"n": 1e400, "m": 1.10, "secret": {"a": [1, {"b": 2}]}}', '{"n": 1e400, "m": 1.10, "secret": "•••"}'),
        ('{\n  "card": [\n    {"number": "4"}\n  ]\n}', '{\n  "card": [\n    {"number": "•••"}\n  ]\n}'),
        ('{"number": 1, "CARD": {"Number": 2}}', '{"number": 1, "CARD": {"Number": "•••"}}'),
        ('["secret", "card"]', '["secret", "card"]'),
        ('"secret"', '"secret"'),
        ('{"a\\"secret": 1, "\\u0073ecret": 2}', '{"a\\"secret": 1, "\\u0073ecret": "•••"}'),
    ],
)  # fmt: skip
def test_formatting_is_preserved(document: str, redacted: str) -> None:
    assert Redactor(["secret", "card.number"]).redact(RawJson(document)).text == redacted


def test_serialized_arguments_are_always_hidden() -> None:
    payload = RawJson(json.dumps({OPAQUE_KEY: {"arguments": '[["secret"], {}]'}}))

    assert json.loads(Redactor().redact(payload).text) == {OPAQUE_KEY: HIDDEN}


@pytest.mark.parametrize("mask", ["last_error", "errors.error"])
def test_mask_for_an_error_covers_every_copy_of_its_message(mask: str) -> None:
    assert all(map(Redactor([mask]).covers, (["last_error"], ["errors", "error"], ["errors", "traceback"])))


@pytest.mark.parametrize(
    ("path", "is_covered"),
    [("a.0.SECRET.b", True), ("card.0.number", True), ("number", False)],
)
def test_covers_paths_into_hidden_values(path: str, is_covered: bool) -> None:
    assert Redactor(["secret", "card.number"]).covers(path.split(".")) is is_covered


@pytest.mark.parametrize("index", ["0", "+0", "\t-12 ", "٣"])
def test_array_index_does_not_bypass_mask(index: str) -> None:
    redactor = Redactor(["card.number", "items.0.key"])

    assert redactor.covers(["payload", "card", index, "number"])
    assert redactor.covers([index, "card", index, index, "number", "x"])
    assert redactor.covers(["items", index, "0", "key"])
    assert not redactor.covers(["card", index])
    assert not redactor.covers(["card", "x", "number"])
    assert not redactor.covers(["items", "1", "key"])


def test_to_json_embeds_raw_json() -> None:
    written = to_json({"a": [RawJson("1e400"), RawJson('"é"')], "b": "x"})

    assert written == '{"a": [1e400, "\\u00e9"], "b": "x"}'


def redact_decoded(value: Any, path: tuple[str, ...] = ()) -> Any:
    """A reference implementation for the masks ``secret`` and ``card.number``."""
    if path and (path[-1].lower() == "secret" or path[-2:] == ("card", "number")):
        return HIDDEN
    if isinstance(value, dict):
        return {name: redact_decoded(item, (*path, name)) for name, item in value.items()}
    return [redact_decoded(item, path) for item in value] if isinstance(value, list) else value


@pytest.mark.extended
@given(VALUES, st.sampled_from([None, 4]))
def test_only_masked_fields_are_hidden(value: Any, indent: int | None) -> None:
    redacted = Redactor(["Secret", "card.number"]).redact(RawJson(json.dumps(value, indent=indent)))

    assert json.loads(redacted.text) == redact_decoded(value)


@pytest.mark.extended
def test_nesting_beyond_recursion_limit() -> None:
    deep = '{"a":' * 50_000 + '{"secret":1}' + "}" * 50_000

    assert Redactor(["secret"]).redact(RawJson(deep)).text == deep.replace('"secret":1', f'"secret":"{HIDDEN}"')


@pytest.mark.extended
@given(VALUES)
def test_indentation_keeps_the_value(value: Any) -> None:
    indented = indent_json(RawJson(json.dumps(value))).text

    assert json.loads(indented) == value
    assert indented == json.dumps(value, indent=4) or " " * 44 in json.dumps(value, indent=4)
