"""A released revision must never change, because existing databases have already applied it."""

from __future__ import annotations

from hashlib import sha256
from pathlib import Path
from typing import Final

import sqlalchemy_brooq.migrations

VERSIONS: Final = Path(sqlalchemy_brooq.migrations.__file__).parent / "versions"

#: The SHA-256 digest of each released revision. Add new entries, but never change one.
RELEASED: Final = {
    "brooq0001_job.py": "bff063f09b50ebb3c1d9b95758ae12c14caeacaa2f5e8ecb40e719e55217c7df",
}


def test_released_revisions_are_unchanged() -> None:
    found = {
        str(path.relative_to(VERSIONS)): sha256(path.read_bytes()).hexdigest()
        for path in VERSIONS.rglob("*.py")
        if path.name != "__init__.py"
    }

    assert found == RELEASED
