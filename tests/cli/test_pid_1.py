"""The commands as the first process of a container, which the kernel protects from signals without a handler."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from pathlib import Path
from typing import Final

import pytest

from tests.support.commands import COMMAND, RunningWorker
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.extended

UNSHARE: Final = ("unshare", "--pid", "--fork", "--kill-child")
APPLICATION: Final = "import time; print('loading', flush=True); time.sleep(600)"


@pytest.mark.parametrize(
    ("arguments", "signum"),
    [
        ("run", signal.SIGTERM),
        ("run", signal.SIGINT),
        ("run --processes=0", signal.SIGTERM),
        ("web", signal.SIGTERM),
    ],
)
def test_signal_while_the_application_loads(tmp_path: Path, arguments: str, signum: int) -> None:
    if not shutil.which("unshare") or subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("cannot create a PID namespace")
    (tmp_path / "shop.py").write_text(APPLICATION)
    with RunningWorker(*arguments.split(), "shop:queue", cwd=tmp_path, command=(*UNSHARE, *COMMAND)) as container:
        eventually(lambda: "loading" in container.out)
        pid = container.process.pid
        os.kill(int(Path(f"/proc/{pid}/task/{pid}/children").read_text()), signum)

        container.process.wait(WAIT_TIMEOUT)
    assert "Traceback" not in container.err
