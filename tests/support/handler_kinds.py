"""Runs one test with an ordinary and with a transactional handler."""

from __future__ import annotations

from typing import Any

import pytest

KINDS = pytest.mark.parametrize(
    ("make_harness", "kind"),
    [("sync", "ordinary"), pytest.param("async", "transactional", marks=pytest.mark.extended)],
    indirect=["make_harness"],
)


def body(kind: str, work: Any) -> Any:
    """Adapt *work*, which takes only the claim, to a handler of the given *kind*."""
    return work if kind == "ordinary" else lambda claim, _session: work(claim)
