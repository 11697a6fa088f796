"""A released revision must never change, because existing databases have already applied it."""

from __future__ import annotations

from hashlib import sha256
from pathlib import Path
from typing import Final

import sqlalchemy_brooq.migrations

VERSIONS: Final = Path(sqlalchemy_brooq.migrations.__file__).parent / "versions"

#: The SHA-256 digest of each released revision. Add new entries, but never change one.
RELEASED: Final = {
    "brooq0001_job.py": "0d3df20a456cbaedbfc831cb4fce31f2d104655b67568af31886e334579d6bdf",
    "brooq0002_features.py": "1bb1087508cc3e76acf1fd4cde34417014bc27359d485eb5bf7f481883bd55e8",
    "0003/brooq0003_workflows.py": "4f0c98eb463e3e429b23cc96df0b1a37f7eb5079e06e1ea34502b39d85f1d1b8",
    "0004/brooq0004_step_kinds.py": "3a48f6e0dce68d2520071fab33cd3a037c5f3106f453feb0c3fcaa09483fdda6",
}


def test_released_revisions_are_unchanged() -> None:
    found = {
        str(path.relative_to(VERSIONS)): sha256(path.read_bytes()).hexdigest()
        for path in VERSIONS.rglob("*.py")
        if path.name != "__init__.py"
    }

    assert {name: found.get(name) for name in RELEASED} == RELEASED
