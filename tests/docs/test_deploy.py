"""The examples in ``docs/deploy`` use existing settings and options, and their health check and query work."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from secrets import token_hex
from typing import Any, Final

import pytest
import yaml
from click import Command
from sqlalchemy import URL, Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.cli import main
from sqlalchemy_brooq.cli.options import URL_FILE_VARIABLE, URL_VARIABLE
from sqlalchemy_brooq.config import SETTINGS, TOKEN_VARIABLE
from sqlalchemy_brooq.states import PRIORITIES, JobState
from sqlalchemy_brooq.worker.worker import FLUSH_TIMEOUT, INTERRUPT_TIMEOUT, JOIN_TIMEOUT
from tests.support.commands import COMMAND, RunningWorker, http_get, render_url
from tests.support.doc_pages import blocks
from tests.support.processes import ROOT
from tests.support.rows import insert_jobs

pytestmark = pytest.mark.slow


DEPLOY: Final = ROOT / "docs/deploy"
GUIDE: Final = ROOT / "docs/how-to/production.md"
FILES: Final = sorted(DEPLOY.iterdir())
UNIT: Final = DEPLOY / "shop-worker.service"
DOCKERFILE: Final = DEPLOY / "Dockerfile"
COMPOSE: Final = DEPLOY / "compose.yaml"
MANIFEST: Final = DEPLOY / "kubernetes.yaml"
RUN: Final = (*COMMAND, "run")


def name(path: Path) -> str:
    return path.name


def unit() -> list[tuple[str, str]]:
    lines = [line for line in UNIT.read_text().splitlines() if line and line[0] not in "#["]
    return [(key, value) for key, _, value in (line.partition("=") for line in lines)]


def unit_values(key: str) -> list[str]:
    return [value for found, value in unit() if found == key]


def instruction(keyword: str) -> str:
    """Return the last instruction of the Dockerfile that begins with *keyword*, on one line and without it."""
    text = DOCKERFILE.read_text().replace("\\\n", " ")
    return [line.removeprefix(keyword).strip() for line in text.splitlines() if line.startswith(f"{keyword} ")][-1]


def health_check() -> list[str]:
    command: list[str] = json.loads(instruction("HEALTHCHECK").partition("CMD ")[2])
    return command


def objects() -> dict[str, dict[str, Any]]:
    return {found["kind"]: found for found in yaml.safe_load_all(MANIFEST.read_text()) if found}


def pod(kind: str) -> dict[str, Any]:
    found: dict[str, Any] = objects()[kind]["spec"]["template"]["spec"]
    return found


def container(kind: str) -> dict[str, Any]:
    (found,) = pod(kind)["containers"]
    return dict(found)


def service(key: str) -> dict[str, Any]:
    found: dict[str, Any] = yaml.safe_load(COMPOSE.read_text())["services"][key]
    return found


def variables() -> dict[str, dict[str, str]]:
    """Return the variables that each file gives its worker."""
    return {
        UNIT.name: dict(value.split("=", 1) for value in unit_values("Environment")),
        DOCKERFILE.name: dict([instruction("ENV").split("=", 1)]),
        COMPOSE.name: service("worker")["environment"],
        MANIFEST.name: {entry["name"]: entry["value"] for entry in container("Deployment")["env"]},
    }


def commands() -> list[list[str]]:
    """Return what follows ``brooq-worker`` wherever it is run."""
    return [
        shlex.split(unit_values("ExecStart")[0])[1:],
        json.loads(instruction("CMD")),
        service("worker")["command"],
        service("migrate")["command"],
        container("Deployment")["args"],
        container("Job")["args"],
    ]


def settings(given: Mapping[str, str]) -> brooq.Config:
    return brooq.Config.from_env({key: value for key, value in given.items() if not key.endswith("_FILE")})


@pytest.mark.parametrize("file", FILES, ids=name)
def test_variables_exist(file: Path) -> None:
    known = {
        URL_VARIABLE,
        URL_FILE_VARIABLE,
        TOKEN_VARIABLE,
        f"{TOKEN_VARIABLE}_FILE",
        *(row.variable for row in SETTINGS.values()),
    }

    named = set(re.findall(r"\b(?:QUEUE|DATABASE)_[A-Z_]+", file.read_text()))

    assert named
    assert named <= known


@pytest.mark.parametrize("arguments", commands(), ids=" ".join)
def test_command_options_exist(arguments: list[str]) -> None:
    command = main.commands[arguments[0]]
    assert isinstance(command, Command)

    command.make_context(arguments[0], arguments[1:]).close()


def test_stop_timeouts_exceed_shutdown_time() -> None:
    waits = {
        UNIT.name: [int(value) for value in unit_values("TimeoutStopSec")],
        DOCKERFILE.name: [int(value) for value in re.findall(r"--stop-timeout (\d+)", DOCKERFILE.read_text())],
        MANIFEST.name: [pod("Deployment")["terminationGracePeriodSeconds"]],
        COMPOSE.name: [int(service("worker")["stop_grace_period"].removesuffix("s"))],
    }

    for file, (seconds,) in waits.items():
        given = variables()[file]
        assert "QUEUE_SHUTDOWN_GRACE" in given
        assert (
            seconds > settings(given).shutdown_grace.total_seconds() + INTERRUPT_TIMEOUT + FLUSH_TIMEOUT + JOIN_TIMEOUT
        ), file


@pytest.mark.parametrize("variable", ["CREDENTIALS_DIRECTORY", URL_FILE_VARIABLE])
def test_guide_application_passes_health_check(tmp_path: Path, database_url: URL, variable: str) -> None:
    program = next(block.text for block in blocks(GUIDE) if block.text.startswith("# jobs.py\n"))
    (tmp_path / "jobs.py").write_text(program)
    (file := tmp_path / URL_VARIABLE).write_text(render_url(database_url) + "\n")

    found = {variable: str(file if variable == URL_FILE_VARIABLE else tmp_path)}
    with RunningWorker("jobs:queue", cwd=tmp_path, stdout=None, command=RUN, **found) as worker:
        address = worker.url("/healthz")
        assert http_get(address)[0] == 200
        _, option, code = health_check()
        here = [sys.executable, option, code.replace("http://127.0.0.1:8090/healthz", address)]
        assert subprocess.run(here, check=False).returncode == 0
        assert worker.end() == 0
    assert subprocess.run(here, capture_output=True, check=False).returncode == 1


# -- KEDA: the query counts the jobs that need a slot

_, SCALED_OBJECT = filter(None, yaml.safe_load_all((DEPLOY / "keda.yaml").read_text()))
TRIGGER: Final[dict[str, Any]] = SCALED_OBJECT["spec"]["triggers"][0]
QUERY: Final[str] = TRIGGER["metadata"]["query"]
TOMORROW: Final = "now() + interval '1 day'"


def for_topics(condition: str) -> str:
    return QUERY.replace("topic LIKE '%'", condition)


def count(engine: Engine, query: str = QUERY) -> Any:
    with engine.connect() as connection:
        return connection.scalar(text(query))


def test_query_counts_ready_and_running_jobs(engine: Engine) -> None:
    assert count(engine) == 0
    for state in JobState:
        insert_jobs(engine, state, topic="mail.send")
        insert_jobs(engine, state, topic="paused")
    insert_jobs(engine, "failed", topic="mail.send", available_at=TOMORROW)
    insert_jobs(engine, "pending", topic="held")
    with Session(engine) as session, session.begin():
        session.execute(text(f"INSERT INTO brooq_hold VALUES ('held', {TOMORROW}), ('report', now())"))
        brooq.pause(session, "paused")
        session.add_all(brooq.Job("report", priority=priority) for priority in PRIORITIES)
        session.add(brooq.Job("blocked", depends_on=[brooq.Job("delayed", delay="1h")]))

    mail = len(["pending", "failed", "processing"])
    others = len(PRIORITIES) + 1  # a pause does not stop the job that is running
    assert count(engine) == mail + others
    assert count(engine, for_topics("topic LIKE 'mail.%'")) == mail
    assert count(engine, for_topics("topic NOT LIKE 'mail.%'")) == others


def test_role_can_run_the_query(engine: Engine) -> None:
    role = f"keda_{token_hex(6)}"
    (grants,) = (block.text for block in blocks(GUIDE) if block.text.startswith("CREATE ROLE keda"))
    insert_jobs(engine, "pending")

    with engine.connect() as connection:  # rolls back
        connection.execute(text(grants.replace("keda", role)))
        connection.execute(text(f"SET LOCAL ROLE {role}"))
        assert connection.scalar(text(QUERY)) == 1


@pytest.mark.parametrize("kind", ["Job", "Deployment"])
def test_container_has_a_temporary_directory(kind: str) -> None:
    (mount,) = (each for each in container(kind)["volumeMounts"] if each["mountPath"] == "/tmp")  # noqa: S108

    assert not mount.get("readOnly")
    assert any(each["name"] == mount["name"] and "emptyDir" in each for each in pod(kind)["volumes"])


def test_unit_restarts_after_every_failure() -> None:
    """An application that cannot reach a service at import exits with the same code as an invalid setting."""
    assert (unit_values("Restart"), unit_values("RestartPreventExitStatus")) == (["on-failure"], [])
