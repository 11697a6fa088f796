"""Redaction and serialization of raw JSON."""

from __future__ import annotations

import pytest

from sqlalchemy_brooq.admin.redact import RawJson, Redactor, to_json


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
