"""Build Sphinx inventories from the lists in ``inventories/``, so that links to other projects need no network."""

from __future__ import annotations

import zlib
from pathlib import Path
from typing import Final, NamedTuple

DIRECTORY: Final = Path(__file__).parent / "inventories"


class Inventory(NamedTuple):
    """The objects that we link to in another project's documentation."""

    name: str
    url: str
    objects: dict[str, tuple[str, str]]
    """The role and URL path of each object, by name."""

    def packed(self) -> bytes:
        """Return the inventory in Sphinx's format, version 2."""
        head = f"# Sphinx inventory version 2\n# Project: {self.name}\n# Version: \n# Compressed with zlib.\n"
        lines = "".join(f"{name} py:{kind} 1 {path} -\n" for name, (kind, path) in self.objects.items())
        return head.encode() + zlib.compress(lines.encode())


def read_inventory(file: Path) -> Inventory:
    """Parse a heading with the project's name and URL, followed by one ``name role path`` line per object."""
    lines = file.read_text().splitlines()
    name, url = lines[0].removeprefix("# ").split()
    words = (line.split() for line in lines if line and not line.startswith("#"))
    return Inventory(name, url, {name: (kind, path) for name, kind, path in words})


def write(directory: Path) -> dict[str, tuple[str, str]]:
    """Write all inventories to *directory*, and return the ``intersphinx_mapping``."""
    directory.mkdir(parents=True, exist_ok=True)
    mapping = {}
    for file in sorted(DIRECTORY.glob("*.txt")):
        found, packed = read_inventory(file), directory / f"{file.stem}.inv"
        packed.write_bytes(found.packed())
        mapping[file.stem] = (found.url, str(packed))
    return mapping
