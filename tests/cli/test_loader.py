"""Loading a queue from ``MODULE:QUEUE``."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.cli_app import SHOP, UNREACHABLE_SHOP_URL, write_app
from tests.support.commands import invoke


@pytest.mark.parametrize("target", ["shop:make_queue", "shop:namespace.jobs"])
def test_factory_or_nested_attribute(tmp_path: Path, target: str) -> None:
    write_app(tmp_path, SHOP)

    result = invoke("config", target, cwd=tmp_path, SHOP_URL=UNREACHABLE_SHOP_URL)

    assert f"application ({target})" in result.out


@pytest.mark.parametrize(
    ("target", "error"),
    [
        ("shop", "expected MODULE:QUEUE, such as shop.jobs:queue, got 'shop'"),
        ("shop:", "expected MODULE:QUEUE"),
        ("shap:queue", "no module named 'shap' in "),
        ("shop:queu", "module 'shop' has no attribute 'queu'; available queues: queue"),
        ("shop:engine", "shop:engine must be a Queue or a sync function that returns one, got Engine"),
        ("shop:send", "cannot load shop:send: TypeError: send() missing 1 required positional argument: 'claim'"),
        ("shop:make_async", "shop:make_async must be a Queue or a sync function"),
        ("shop:make_error", "cannot load shop:make_error: ValueError: two (shop.py, line 38)"),
        ("shop:make_exit", "cannot load shop:make_exit: SystemExit: 0 (shop.py, line 39)"),
    ],
)
def test_invalid_target(tmp_path: Path, target: str, error: str) -> None:
    source = f"""{SHOP}
def make_none(): pass
async def make_async(): return queue
def make_error():
    raise ValueError("two\\nlines")
def make_exit(): raise SystemExit(0)
"""
    write_app(tmp_path, source)

    result = invoke("run", target, cwd=tmp_path, SHOP_URL=UNREACHABLE_SHOP_URL)

    assert result.code == 2
    assert result.error.replace(f"{tmp_path}/", "").startswith(error)


def test_file_name_as_module(tmp_path: Path) -> None:
    write_app(tmp_path, SHOP)

    result = invoke("run", "shop.py:queue", cwd=tmp_path, SHOP_URL=UNREACHABLE_SHOP_URL)

    assert (result.code, result.error.endswith("omit the .py extension")) == (2, True), result.error


@pytest.mark.parametrize(
    ("source", "error"),
    [
        ("import sqlalchemy_brook", "ModuleNotFoundError: No module named 'sqlalchemy_brook' (shop.py, line 1)"),
        (
            "import os; os.environ['SHOP']",
            "KeyError: 'SHOP' (shop.py, line 1); use --log-level debug to see the traceback",
        ),
        ("def queue(:", "SyntaxError: invalid syntax (shop.py, line 1); use --log-level debug to see the traceback"),
        (SHOP.replace("nap", "Nap"), "InvalidJob: "),
    ],
)
def test_import_error_shows_location(tmp_path: Path, source: str, error: str) -> None:
    write_app(tmp_path, source)

    result = invoke("run", "shop:queue", cwd=tmp_path, SHOP_URL=UNREACHABLE_SHOP_URL)

    assert result.code == 2
    assert result.error.replace(f"{tmp_path}/", "").startswith(f"cannot load shop:queue: {error}")


@pytest.mark.parametrize("directory", ["project", pytest.param("site-packages/project", marks=pytest.mark.extended)])
def test_error_in_library_shows_line_of_application(tmp_path: Path, directory: str) -> None:
    project = tmp_path / directory
    library = project / ".venv/lib/python3/site-packages/library.py"
    library.parent.mkdir(parents=True)
    library.write_text("raise ValueError('bad setting')")
    write_app(project, f"import sys; sys.path.append({str(library.parent)!r})\nimport library")

    result = invoke("run", "shop:queue", cwd=project)

    assert f"ValueError: bad setting ({project}/shop.py, line 2)" in result.error


@pytest.mark.parametrize(
    "statements",
    [
        "engine.connect()",
        "import psycopg; psycopg.connect(os.environ['SHOP_URL'].replace('+psycopg', ''))",
        "\ntry:\n    engine.connect()\nexcept Exception as error:\n    raise RuntimeError('no tables') from error",
        "\ntry:\n    engine.connect()\nexcept Exception:\n    raise SystemExit('no tables')",
    ],
    ids=["sqlalchemy", "psycopg", "cause", "context"],
)
def test_connection_error_on_import_exits_with_1(tmp_path: Path, statements: str) -> None:
    write_app(tmp_path, f"{SHOP}\n{statements}")

    result = invoke("run", "shop:queue", cwd=tmp_path, SHOP_URL=UNREACHABLE_SHOP_URL)

    assert result.code == 1
    assert result.error.startswith("cannot load shop:queue: ")


def test_debug_level_shows_masked_traceback(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(f"def boom():\n    raise ValueError('{UNREACHABLE_SHOP_URL}')\nboom()\n")

    result = invoke("run", "shop:queue", "--log-level", "debug", cwd=tmp_path)

    assert result.code == 2
    assert f'File "{tmp_path}/shop.py", line 2, in boom' in result.err
    assert "S3cr" not in result.err
