"""The version of this library, and how to install its extras."""

from __future__ import annotations

__version__ = "0.8.1"


def install_command(extra: str) -> str:
    """Return the command that installs the requirements of *extra*, without looking for this library on PyPI."""
    from importlib.metadata import requires  # slow to import

    requirements = [each.partition(";") for each in requires("sqlalchemy-brooq") or ()]
    names = [f"'{name.strip()}'" for name, _, marker in requirements if extra in marker.replace("'", '"').split('"')]
    return f"pip install {' '.join(names)}"
