"""Creating the application, and its vendored scripts."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable
from datetime import timedelta
from importlib import resources
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine
from sqlalchemy.ext.asyncio import create_async_engine

from sqlalchemy_brooq.web import create_app
from tests.support.queues import MakeQueue
from tests.support.rows import insert_jobs
from tests.support.web import TOKEN, ApiClient, bearer, get_status, make_client

pytestmark = pytest.mark.extended


def test_token_defaults_to_queue_api_token(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine, api_token=TOKEN)

    assert get_status(make_client(source=queue), headers=bearer()) == 200
    assert get_status(make_client(source=queue, token="other" * 4), headers=bearer()) == 401
    assert ApiClient(create_app(queue)).get("retention")["ttl_seconds"]["done"] == timedelta(days=30).total_seconds()


def test_other_drivers_and_schema_are_supported(engine: Engine) -> None:
    insert_jobs(engine, "pending")
    creators: dict[str, Callable[[URL], Any]] = {"psycopg2": create_engine, "asyncpg": create_async_engine}
    for driver, create in creators.items():
        app = create_app(create(engine.url.set(drivername=f"postgresql+{driver}")), token=TOKEN, schema="public")
        assert len(ApiClient(app).get("jobs")["jobs"]) == 1
        app.extensions["brooq.backend"].engine.dispose()


def test_vendored_scripts_match_their_recorded_hashes() -> None:
    directory = resources.files("sqlalchemy_brooq.web") / "static" / "vendor"
    scripts = {file.name: file.read_bytes() for file in directory.iterdir() if file.name.endswith(".js")}

    recorded = re.findall(r"\| `(\S+\.js)` .* `(\w{64})`", (directory / "README.md").read_text())

    assert dict(recorded) == {name: hashlib.sha256(content).hexdigest() for name, content in scripts.items()}
