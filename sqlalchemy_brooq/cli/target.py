"""Imports the queue that the argument ``MODULE:QUEUE`` names.

This runs the application's code. Whatever it raises is reported in one line; the traceback is printed on request.
"""

from __future__ import annotations

import contextlib
import importlib
import inspect
import sys
import traceback
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any, Final

import click

from sqlalchemy_brooq.cli.errors import CommandError, UsageError, first_line, mask_secrets
from sqlalchemy_brooq.errors import ConfigError
from sqlalchemy_brooq.queue import Queue

_RULE: Final = "MODULE:QUEUE names a Queue, or a function without arguments that returns one"

app_dir_option: Final = click.option(
    "--app-dir",
    metavar="FOLDER",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    default=".",
    help="The folder in which to look first for MODULE and the .env file; by default the current folder.",
)


def load_queue(target: str, directory: Path, *, show_traceback: bool | None = None) -> Queue:
    """Import the module and return its queue.

    Args:
        target: The argument ``MODULE:QUEUE``.
        directory: The folder in which modules are searched first.
        show_traceback: Whether to print the traceback of an error in the program. ``None`` if the command has no option
            for it.

    Raises:
        Refused: The argument doesn't lead to a queue.
        Failed: The program needs the database while it is loaded, and can't reach it.
    """
    module_name, path = _parts(target)
    try:
        directory = directory.absolute()
    except FileNotFoundError:
        raise UsageError("the current folder is gone: change into one that is there") from None
    sys.path.insert(0, str(directory))
    with _program_code(target, directory, show_traceback):
        module = _imported(module_name, directory)
        found = _attribute(module, path)
        if not isinstance(found, Queue):
            _check_factory(target, found)
            found = found()
    if isinstance(found, Queue):
        return found
    if inspect.iscoroutine(found):
        found.close()
        raise UsageError(f"{target} is an async def function, and this is no event loop: {_RULE}")
    raise UsageError(f"{target} returned {_kind(found)}: {_RULE}")


def _parts(target: str) -> tuple[str, str]:
    module, _, path = target.partition(":")
    if not all(part.isidentifier() for part in [*module.split("."), *path.split(".")]):
        raise UsageError(
            f"{target!r} is not MODULE:QUEUE: write it like shop.jobs:queue, the module as import names it"
        )
    return module, path


def _imported(name: str, directory: Path) -> ModuleType:
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        missing = error.name or ""
        if name == missing or name.startswith(f"{missing}."):
            advice = "leave out .py" if missing.endswith(".py") else "check the name, or --app-dir"
            raise UsageError(
                f"there is no module {missing!r} in {directory.absolute()} or on Python's path: {advice}"
            ) from None
        raise  # something that the module itself imports


def _attribute(module: ModuleType, path: str) -> Any:
    found: Any = module
    for name in path.split("."):
        if not hasattr(found, name):
            queues = [key for key, value in vars(module).items() if isinstance(value, Queue)]
            hint = f"; its queues are called {', '.join(queues)}" if queues else ""
            raise UsageError(f"the module {module.__name__!r} has no {path!r}{hint}")
        found = getattr(found, name)
    return found


def _check_factory(target: str, found: Any) -> None:
    if not callable(found):
        raise UsageError(f"{target} is {_kind(found)}: {_RULE}")
    try:
        inspect.signature(found).bind()
    except ValueError:  # a builtin without a signature: the call will tell
        return
    except TypeError as error:
        raise UsageError(f"{target} can't be called without arguments ({error}): {_RULE}") from None


def _kind(value: object) -> str:
    return "None" if value is None else f"an object of the type {type(value).__name__}"


@contextlib.contextmanager
def _program_code(target: str, directory: Path, show_traceback: bool | None) -> Iterator[None]:
    try:
        yield
    except (UsageError, KeyboardInterrupt):
        raise
    except ConfigError as error:
        _trace(error, show_traceback)
        raise UsageError(*error.problems) from None
    except BaseException as error:  # noqa: BLE001 - also the SystemExit of a module that is a script
        _trace(error, show_traceback)
        hint = "; --log-level debug shows the traceback" if show_traceback is False else ""
        kind = CommandError if _is_outage(error) else UsageError
        raise kind(f"{target} can't be loaded: {_described(error)}{_place(error, directory)}{hint}") from None


def _is_outage(error: BaseException) -> bool:
    """Return whether *error* comes from a database that can't be reached, so that another try may succeed.

    SQLAlchemy and the drivers use the same names for their exceptions, those of PEP 249. So no driver is imported here.
    """
    current: BaseException | None = error
    seen: set[int] = set()
    while current is not None and id(current) not in seen:
        if {"OperationalError", "InterfaceError"} & {kind.__name__ for kind in type(current).__mro__}:
            return True
        seen.add(id(current))
        current = current.__cause__ or current.__context__
    return False


def _trace(error: BaseException, show_traceback: bool | None) -> None:
    if show_traceback:
        click.echo(mask_secrets("".join(traceback.format_exception(error))), err=True, nl=False)


def _described(error: BaseException) -> str:
    kind, line = type(error).__name__, first_line(error)
    return kind if line == kind else f"{kind}: {line}"


def _place(error: BaseException, directory: Path) -> str:
    """Return the last line of the program's own files in the traceback, or an empty string."""
    if isinstance(error, SyntaxError):  # its text has the place
        return ""
    own = [
        frame
        for frame in traceback.extract_tb(error.__traceback__)
        if Path(frame.filename).is_relative_to(directory.absolute())
    ]
    return f" ({own[-1].filename}, line {own[-1].lineno})" if own else ""
