"""The programs that lie in ``docs``, imported from there."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Iterator
from pathlib import Path
from secrets import token_hex
from types import ModuleType
from typing import Any, Final

import pytest
from sqlalchemy import URL, Engine

from tests.support.commands import render_url
from tests.support.processes import ROOT

EXAMPLES: Final = ROOT / "docs" / "examples"


def script(file: str) -> Any:
    """Return what draws or measures for the documentation, as a module."""
    return _imported(ROOT / "docs" / file)


def _imported(path: Path) -> Any:
    spec = importlib.util.spec_from_file_location(path.stem, path)
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[path.stem] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.fixture
def example(request: pytest.FixtureRequest, database_url: URL, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    """The example that the test names, imported with the test's database; its queue and its engine are closed at the
    end.
    """
    monkeypatch.setenv("DATABASE_URL", render_url(database_url))
    monkeypatch.setenv("SECRET_KEY", token_hex())
    module = _imported(EXAMPLES / f"{request.param}.py")
    yield module
    module.queue.close()
    if isinstance(engine := getattr(module, "engine", None), Engine):
        engine.dispose()
