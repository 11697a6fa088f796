"""Check a release: ``tox run -e release``.

Builds the distributions into ``dist/``, installs each into an empty environment, and runs the demo and a small
application there. Needs a package index.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from zipfile import ZipFile

from sqlalchemy_brooq.db.embedded import EmbeddedPostgres

ROOT = Path(__file__).parents[2]
DIST = ROOT / "dist"


def main() -> None:
    shutil.rmtree(DIST, ignore_errors=True)
    run(sys.executable, "-m", "build", "--outdir", DIST)  # builds the wheel from the sdist
    wheel, sdist = sorted(DIST.iterdir())
    run(sys.executable, "-m", "twine", "check", "--strict", wheel, sdist)
    check_contents(wheel)
    for archive in (wheel, sdist):
        with tempfile.TemporaryDirectory(prefix="brooq-release-") as directory:
            install_and_run(archive, Path(directory))


def check_contents(wheel: Path) -> None:
    tracked = subprocess.check_output(["git", "ls-files", "sqlalchemy_brooq"], cwd=ROOT, text=True).splitlines()
    expected = {name.removeprefix("sqlalchemy_brooq/plugins/") for name in tracked}
    with ZipFile(wheel) as archive:
        actual = {name for name in archive.namelist() if ".dist-info/" not in name}
    assert actual == expected, f"missing: {expected - actual}, unexpected: {actual - expected}"
    untracked = subprocess.check_output(["git", "ls-files", "--others", "--exclude-standard"], cwd=ROOT, text=True)
    assert not untracked, f"the sdist may contain untracked files:\n{untracked}"


def install_and_run(archive: Path, directory: Path) -> None:
    run(sys.executable, "-m", "venv", directory)
    run(directory / "bin/pip", "install", "-q", f"{archive}[demo]")
    run(directory / "bin/alembic", "init", "migrations", cwd=directory)
    run(directory / "bin/brooq-worker", "init", cwd=directory)
    with EmbeddedPostgres() as server:
        url = server.url().render_as_string(hide_password=False)
        run(directory / "bin/python", Path(__file__).with_name("application.py"), cwd=directory, DATABASE_URL=url)
    run(directory / "bin/brooq-worker", "demo", cwd=directory)


def run(*command: str | Path, cwd: Path = ROOT, **variables: str) -> None:
    # The installed package must not find this checkout.
    clean = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "VIRTUAL_ENV"))}
    subprocess.run(command, cwd=cwd, env=clean | variables, check=True)


if __name__ == "__main__":
    main()
