"""A Celery worker on Redis and a brooq worker share one application."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import celery
import pytest

from tests.contrib.celery.conftest import SHOP, MakeApp
from tests.support.commands import free_port
from tests.support.waiting import WAIT_TIMEOUT

pytestmark = pytest.mark.slow


@pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")
@pytest.mark.filterwarnings("ignore:Call to .get_connection.")  # by kombu 5.3
def test_one_queue_stays_on_redis(make_app: MakeApp, tmp_path: Path, start: Any, request: Any) -> None:
    port = free_port()
    url = f"redis://127.0.0.1:{port}"
    redis = subprocess.Popen(["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""], cwd=tmp_path)
    request.addfinalizer(redis.wait)
    request.addfinalizer(redis.kill)
    start(REDIS_URL=url, WORKER="brooq").announcement()
    command = (sys.executable, "-m", "celery", "-A", f"{SHOP}:app", "worker", "-Q", "old", "-c", "1")
    old = start("--without-mingle", command=command, REDIS_URL=url, WORKER="celery", PYTHONWARNINGS="")
    request.addfinalizer(lambda: (old.process.terminate(), old.process.wait()))
    app = make_app(broker_url=url, result_backend=url)

    result = celery.chain(
        app.signature("hop", [[]], queue="old"),
        app.signature("hop", queue="mail"),
        app.signature("move", ["old"]),
        app.signature("move", ["celery"], queue="old"),
    ).delay()

    path = result.get(WAIT_TIMEOUT)
    result.forget()
    assert path == ["old in celery", "mail in brooq", "retry in celery", "retry in brooq"]
    assert app.control.ping(limit=1, timeout=WAIT_TIMEOUT)
