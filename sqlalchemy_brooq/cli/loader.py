"""Imports the application's queue from a ``MODULE:QUEUE`` argument."""

from __future__ import annotations

import importlib
import inspect
import sys
import traceback
from pathlib import Path
from types import ModuleType
from typing import Any, Final

import click

from sqlalchemy_brooq.cli.errors import CommandError, UsageError, first_line, mask_secrets
from sqlalchemy_brooq.errors import ConfigError
from sqlalchemy_brooq.queue import Queue

_CONNECTION_ERRORS: Final = frozenset({"OperationalError", "InterfaceError"})
"""The PEP 249 class names, which SQLAlchemy and the drivers share. Comparing names avoids importing a driver."""


def load_queue(target: str, app_dir: Path, *, show_traceback: bool | None = None) -> Queue:
    """Import *target*, which names a queue or a function that returns one.

    Args:
        target: ``MODULE:QUEUE``.
        app_dir: Directory to prepend to ``sys.path``.
        show_traceback: Whether to print the traceback of an application error; ``None`` if the command has no option
            for that.

    Raises:
        UsageError: *target* is not a queue, or the application raised an exception.
        CommandError: The application could not reach its database, so a restart may succeed.
    """
    app_dir = app_dir.absolute()
    sys.path.insert(0, str(app_dir))
    try:
        return _resolve(target, app_dir)
    except UsageError:
        raise
    except (Exception, SystemExit) as error:
        if show_traceback:
            click.echo(mask_secrets(traceback.format_exc()), err=True, nl=False)
        if isinstance(error, ConfigError):
            raise
        hint = "; use --log-level debug to see the traceback" if show_traceback is False else ""
        error_class = CommandError if _is_connection_error(error) else UsageError
        raise error_class(f"cannot load {target}: {_describe(error, app_dir)}{hint}") from None


def _resolve(target: str, app_dir: Path) -> Queue:
    module_name, _, path = target.partition(":")
    if not all(part.isidentifier() for part in f"{module_name}.{path}".split(".")):
        raise UsageError(f"expected MODULE:QUEUE, such as shop.jobs:queue, got {target!r}")
    module = _import(module_name, app_dir)
    value: Any = module
    for name in path.split("."):
        if not hasattr(value, name):
            queues = [key for key, candidate in vars(module).items() if isinstance(candidate, Queue)]
            hint = f"; available queues: {', '.join(queues)}" if queues else ""
            raise UsageError(f"module {module_name!r} has no attribute {path!r}{hint}")
        value = getattr(value, name)
    if callable(value) and not inspect.iscoroutinefunction(value):
        value = value()
    if not isinstance(value, Queue):
        raise UsageError(f"{target} must be a Queue or a sync function that returns one, got {type(value).__name__}")
    return value


def _import(name: str, app_dir: Path) -> ModuleType:
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        if not f"{name}.".startswith(f"{error.name}."):
            raise  # one of the module's own imports
        advice = "omit the .py extension" if name.endswith(".py") else "check the name and --app-dir"
        raise UsageError(f"no module named {error.name!r} in {app_dir} or on the Python path: {advice}") from None


def _is_connection_error(error: BaseException | None) -> bool:
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        if any(cls.__name__ in _CONNECTION_ERRORS for cls in type(error).__mro__):
            return True
        seen.add(id(error))
        error = error.__cause__ or error.__context__
    return False


def _describe(error: BaseException, app_dir: Path) -> str:
    """Summarize *error* in one line, with its innermost location in the application."""
    summary = f"{type(error).__name__}: {first_line(error)}".removesuffix(": ")
    if not isinstance(error, SyntaxError):  # whose message includes the location
        for frame in reversed(traceback.extract_tb(error.__traceback__)):
            if Path(frame.filename).is_relative_to(app_dir):
                return f"{summary} ({frame.filename}, line {frame.lineno})"
    return summary
