"""A burst serves only the topics of its pool, and invalid options are rejected."""

from __future__ import annotations

import pytest
from sqlalchemy import Engine

from sqlalchemy_brooq import Job
from tests.support.pool_app import burst, states
from tests.support.queues import add_jobs


@pytest.mark.usefixtures("pool_app")
def test_pool_serves_only_its_topics(engine: Engine) -> None:
    ids = add_jobs(engine, Job("mail.send"), Job("limited"), Job("mail.bulk"), Job("ordered"))
    result = burst(engine, "--topic=mail.*", "--topic=limited", "--exclude-topic=*.bulk")

    assert result.code == 0
    assert " serves limited, mail.send in " in result.out
    assert states(engine, ids) == ["done", "done", "pending", "pending"]


@pytest.mark.usefixtures("pool_app")
def test_invalid_options(engine: Engine) -> None:
    for options, message in [
        ("--topic=mail.* --topic=emial", "'emial' matches none"),
        ("--exclude-topic=emial", "'emial' matches none"),
        ("--exclude-topic=*", "no topic"),
        ("--reload", "--reload"),
        *((f"--max-memory={size}", f"got '{size}'") for size in ("300", "0MB", "1,5GB", "much")),
        *((f"--max-memory={size}", "only on the command line") for size in ("300M", "1.5GiB", "9kb")),
    ]:
        result = burst(engine, *options.split())
        assert (result.code, message in result.error) == (2, True), result
