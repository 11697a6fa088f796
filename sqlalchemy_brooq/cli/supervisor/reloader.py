"""Detects changes to the application's source, for ``run --reload``."""

from __future__ import annotations

import logging
from contextlib import suppress
from importlib.util import cache_from_source
from pathlib import Path
from typing import Final

_INSTALLED_CODE: Final = frozenset({"site-packages", "node_modules"})


class SourceWatcher:
    """Watches the Python and ``.env`` files in *directory*, except for hidden directories and installed packages."""

    def __init__(self, directory: str) -> None:
        from watchfiles import watch

        logging.getLogger("watchfiles").setLevel(logging.WARNING)
        self._root = Path(directory).resolve()
        # `poll` filters the files. With a watch_filter, watch() would block for as long as ignored files keep changing.
        self._changes = watch(
            self._root,
            watch_filter=None,
            debounce=200,
            rust_timeout=1,
            yield_on_timeout=True,
            ignore_permission_denied=True,
        )
        self.poll()  # starts watching

    def poll(self) -> list[str]:
        """Return the files that have changed since the last call. Takes a fraction of a second."""
        paths = sorted({path for _, path in next(self._changes) if self._is_source(Path(path))})
        for path in paths:
            # Python would reuse the bytecode after an edit that keeps the size and falls within the same second.
            with suppress(OSError):
                Path(cache_from_source(path)).unlink()
        return paths

    def _is_source(self, path: Path) -> bool:
        parts = path.parts[len(self._root.parts) :]
        ignored = any(part.startswith(".") or part in _INSTALLED_CODE for part in parts)
        return parts == (".env",) or (path.suffix == ".py" and not ignored)
