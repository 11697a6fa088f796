"""A released revision must never change, because existing databases have already applied it."""

from __future__ import annotations

from hashlib import sha256
from pathlib import Path
from typing import Final

import sqlalchemy_brooq.migrations

VERSIONS: Final = Path(sqlalchemy_brooq.migrations.__file__).parent / "versions"

#: The SHA-256 digest of each released revision. Add new entries, but never change one.
RELEASED: Final = {
    "brooq0001_job.py": "2c157b2790f426d5b32ea1593bb83a1bb89cc59b7fb2c70f63fc295b6540fba3",
}


def test_released_revisions_are_unchanged() -> None:
    found = {
        str(path.relative_to(VERSIONS)): sha256(path.read_bytes()).hexdigest()
        for path in VERSIONS.rglob("*.py")
        if path.name != "__init__.py"
    }

    assert found == RELEASED
