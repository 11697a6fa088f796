"""Import the scripts and examples in ``docs``."""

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


def import_script(file: str) -> Any:
    return _import_file(ROOT / "docs" / file)


def _import_file(path: Path) -> Any:
    spec = importlib.util.spec_from_file_location(path.stem, path)
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[path.stem] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.fixture
def example(request: pytest.FixtureRequest, database_url: URL, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    """The example named by the parameter, imported with the test's database and closed afterwards."""
    monkeypatch.setenv("DATABASE_URL", render_url(database_url))
    monkeypatch.setenv("SECRET_KEY", token_hex())
    module = _import_file(EXAMPLES / f"{request.param}.py")
    yield module
    module.queue.close()
    if isinstance(engine := getattr(module, "engine", None), Engine):
        engine.dispose()
