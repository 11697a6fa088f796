from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import pytest
from sqlalchemy import Engine, text

from tests.support.cli_app import SHOP, done, insert, take_a_nap, write
from tests.support.commands import COMMAND, RunningWorker, brooq_worker, command_after, http_get, render_url
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row


@pytest.fixture
def shop(tmp_path: Path) -> Path:
    """A folder with a program in it."""
    write(tmp_path, SHOP)
    return tmp_path


# -- a worker at work


@pytest.mark.slow
def test_a_job_inserted_with_plain_sql_is_run_to_done_and_sigterm_ends_the_worker(shop: Path, engine: Engine) -> None:
    with RunningWorker("shop:queue", cwd=shop, SHOP_URL=render_url(engine.url)) as worker:
        announced = worker.announcement()
        job_id = insert(engine, "email.send", '{"to": "ada"}')

        assert done(engine, job_id) == {"sent": {"to": "ada"}}
        pattern = (
            rf"worker (\S+:{worker.process.pid}:\w+) serves email\.send, ledger\.post, nap in 2 slots; "
            r"health at http://127\.0\.0\.1:\d+/healthz"
        )
        named = re.fullmatch(pattern, announced)
        assert named, announced
        assert job_row(engine, job_id)["locked_by"] == named[1]
        assert worker.end(signal.SIGTERM) == 0
        assert worker.out == announced + "\n"


def test_health_and_metrics_are_served_while_it_runs(shop: Path, engine: Engine) -> None:
    with RunningWorker("shop:queue", cwd=shop, SHOP_URL=render_url(engine.url)) as worker:
        health, metrics = worker.url("/healthz"), worker.url("/metrics")
        done(engine, insert(engine, "email.send"))

        assert http_get(health)[0] == 200
        code, body = http_get(metrics)
        assert code == 200
        assert 'brooq_claimed_total{topic="email.send"} 1.0' in body


@pytest.mark.slow
@pytest.mark.parametrize("target", ["shop:make_queue", "shop:namespace.jobs"])
def test_a_function_or_an_attribute_can_give_the_queue(shop: Path, engine: Engine, target: str) -> None:
    with RunningWorker(target, "--listen", "off", cwd=shop, SHOP_URL=render_url(engine.url)) as worker:
        assert worker.announcement().endswith("; no health address")
        done(engine, insert(engine, "email.send"))

        assert worker.end(signal.SIGINT) == 0


@pytest.mark.slow
def test_the_console_script_finds_the_program_in_the_current_folder(shop: Path, engine: Engine) -> None:
    # As an installed script does, this one has its own folder on the path, and not the current one.
    command = command_after("import sys; sys.path = [at for at in sys.path if at]")

    answer = brooq_worker("run", "shop:nothing", cwd=shop, command=command, SHOP_URL=render_url(engine.url))

    assert answer.code == 2
    assert answer.error == "the module 'shop' has no 'nothing'; its queues are called queue"


@pytest.mark.slow
def test_the_program_can_be_in_another_folder_with_its_dotenv(shop: Path, engine: Engine) -> None:
    (shop / ".env").write_text(f"SHOP_URL={render_url(engine.url)}\nQUEUE_WORKERS=5\n")
    (shop / "elsewhere").mkdir()

    with RunningWorker("shop:queue", "--app-dir", str(shop), cwd=shop / "elsewhere") as worker:
        assert " in 5 slots; " in worker.announcement()
        assert worker.end() == 0


@pytest.mark.slow
def test_options_go_before_the_environment_before_dotenv_before_the_program(shop: Path, engine: Engine) -> None:
    program = SHOP.replace('poll_interval="100ms"', 'workers=9, prefetch=9, lease="9s", wakeup="poll"')
    (shop / "shop.py").write_text(program)
    (shop / ".env").write_text("QUEUE_WORKERS=8\nQUEUE_PREFETCH=8\nQUEUE_LEASE=8s\n")

    with RunningWorker(
        "shop:queue",
        *("--workers", "6", "--listen", "127.0.0.1:0"),
        cwd=shop,
        SHOP_URL=render_url(engine.url),
        QUEUE_WORKERS="7",
        QUEUE_PREFETCH="7",
    ) as worker:
        assert " in 6 slots; " in worker.announcement()
        in_force = done(engine, insert(engine, "ledger.post"))
        assert worker.end() == 0

    assert in_force == {"workers": "6", "prefetch": "7", "lease": "0:00:08", "wakeup": "poll"}


@pytest.mark.slow
def test_the_server_knows_the_worker_s_connections_by_its_name(shop: Path, engine: Engine) -> None:
    connections = text("SELECT DISTINCT application_name FROM pg_stat_activity WHERE datname = current_database()")
    with RunningWorker("shop:queue", cwd=shop, SHOP_URL=render_url(engine.url)) as worker:
        announced = worker.announcement()
        with engine.connect() as connection:
            names = [name for name in connection.scalars(connections) if name]

    assert len(names) == 1
    assert f"worker {names[0]}:" in announced


@pytest.mark.slow
def test_what_a_handler_has_set_for_itself_stays(shop: Path, engine: Engine) -> None:
    program = SHOP + '\n@queue.handler("fails", max_attempts=1)\ndef fails(claim): raise ValueError\n'
    program += '\n@queue.handler("fails.too")\ndef fails_too(claim): raise ValueError\n'
    (shop / "shop.py").write_text(program)

    with RunningWorker(
        "shop:queue", cwd=shop, SHOP_URL=render_url(engine.url), QUEUE_MAX_ATTEMPTS="2", QUEUE_BACKOFF_BASE="10ms"
    ) as worker:
        worker.announcement()
        own, shared = insert(engine, "fails"), insert(engine, "fails.too")
        for job_id in (own, shared):
            eventually(lambda job_id=job_id: job_row(engine, job_id)["state"] == "dead")  # type: ignore[misc]

    assert job_row(engine, own)["attempts"] == 1
    assert job_row(engine, shared)["attempts"] == 2


@pytest.mark.slow
def test_the_log_tells_time_level_and_message_at_the_level_that_was_asked_for(shop: Path, engine: Engine) -> None:
    url = render_url(engine.url)
    with RunningWorker("shop:queue", cwd=shop, SHOP_URL=url) as worker:
        worker.announcement()
        worker.end()
        assert re.search(
            r"^\d{4}-\d\d-\d\d [\d:,]+ INFO    sqlalchemy_brooq\.worker: worker .+ serves", worker.err, re.MULTILINE
        )

    with RunningWorker("shop:queue", "--log-level", "WARNING", cwd=shop, SHOP_URL=url) as worker:
        worker.announcement()
        worker.end()
        assert worker.err == ""


@pytest.mark.slow
def test_a_program_that_has_configured_logging_keeps_it(shop: Path, engine: Engine) -> None:
    (shop / "shop.py").write_text(f"import logging\nlogging.basicConfig(format='mine: %(message)s', level=20)\n{SHOP}")

    with RunningWorker("shop:queue", cwd=shop, SHOP_URL=render_url(engine.url)) as worker:
        worker.announcement()
        worker.end()

        assert worker.err.startswith("mine: worker ")


@pytest.mark.slow
def test_a_worker_whose_stdout_nobody_reads_works_and_ends_well(shop: Path, engine: Engine) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    with RunningWorker("shop:queue", cwd=shop, stdout=writing, SHOP_URL=render_url(engine.url)) as worker:
        os.close(writing)
        done(engine, insert(engine, "email.send"))

        assert worker.end() == 0
        assert "Broken" not in worker.err


@pytest.mark.slow
def test_a_worker_with_stdout_closed_works_and_ends_well(shop: Path, engine: Engine) -> None:
    script = 'exec "$0" -m sqlalchemy_brooq run shop:queue --listen off >&-'
    with RunningWorker(cwd=shop, command=("bash", "-c", script, COMMAND[0]), SHOP_URL=render_url(engine.url)) as worker:
        done(engine, insert(engine, "email.send"))

        assert worker.end() == 0


@pytest.mark.slow
def test_a_queue_with_an_async_engine_is_run_as_well(shop: Path, engine: Engine) -> None:
    program = SHOP.replace("sa.create_engine", "create_async_engine")
    write(shop, f"from sqlalchemy.ext.asyncio import create_async_engine\n{program}")

    with RunningWorker("shop:queue", cwd=shop, SHOP_URL=render_url(engine.url)) as worker:
        done(engine, insert(engine, "email.send"))
        done(engine, insert(engine, "ledger.post"))

        assert worker.end() == 0


@pytest.mark.slow
def test_a_worker_does_without_alembic(shop: Path, engine: Engine) -> None:
    program = f"import sys\n{SHOP}"
    write(shop, program.replace('{"sent": claim.payload}', '[name for name in sys.modules if "alembic" in name]'))

    with RunningWorker("shop:queue", cwd=shop, SHOP_URL=render_url(engine.url)) as worker:
        assert done(engine, insert(engine, "email.send")) == []
        worker.end()


# -- how it ends


@pytest.mark.slow
def test_a_handler_that_ignores_the_end_makes_the_exit_code_1(shop: Path, engine: Engine) -> None:
    with RunningWorker("shop:queue", "--shutdown-grace", "0", cwd=shop, SHOP_URL=render_url(engine.url)) as worker:
        worker.announcement()
        take_a_nap(engine, shop)

        assert worker.end() == 1
        assert worker.err.splitlines()[-1].startswith("Error: 1 handler ignored the end of the worker: ")


@pytest.mark.slow
def test_a_second_signal_ends_the_grace_period(shop: Path, engine: Engine) -> None:
    with RunningWorker("shop:queue", "--shutdown-grace", "10m", cwd=shop, SHOP_URL=render_url(engine.url)) as worker:
        worker.announcement()
        take_a_nap(engine, shop)
        worker.process.send_signal(signal.SIGTERM)
        eventually(lambda: " is stopping; " in worker.err)

        assert worker.end(signal.SIGTERM) == 1


@pytest.mark.slow
def test_it_gives_up_when_every_slot_is_taken_by_a_handler_that_hangs(shop: Path, engine: Engine) -> None:
    with RunningWorker(
        "shop:queue",
        *("--workers", "1", "--shutdown-grace", "0"),
        cwd=shop,
        SHOP_URL=render_url(engine.url),
        QUEUE_WATCHDOG_GRACE="100ms",
    ) as worker:
        worker.announcement()
        insert(engine, "nap")

        assert worker.process.wait(WAIT_TIMEOUT) == 1
        assert "Error: all slots (1) were taken by handlers that hang" in worker.err
        assert "stopping the worker" in worker.err.partition(" is stopping; ")[0]  # its log has the reason, and at once
        assert "Traceback" not in worker.err


LINGERING = """
import asyncio
import atexit
import os
import time

import sqlalchemy as sa
import sqlalchemy_brooq as brooq

queue = brooq.Queue(sa.create_engine(os.environ["SHOP_URL"]), brooq.Config(shutdown_grace="50ms"))
atexit.register(lambda: print("the program's own end", flush=True))


@queue.handler("t")
async def fetch(claim):
    print("fetching", flush=True)
    await asyncio.to_thread(time.sleep, claim.payload)
"""


@pytest.mark.slow
@pytest.mark.parametrize(("seconds", "code"), [(600, 1), (1.5, 0)])
def test_a_thread_that_a_handler_has_started_holds_up_the_end_for_seconds_at_most(
    tmp_path: Path, engine: Engine, seconds: float, code: int
) -> None:
    (tmp_path / "shop.py").write_text(LINGERING)
    with RunningWorker("shop:queue", cwd=tmp_path, SHOP_URL=render_url(engine.url)) as worker:
        job_id = insert(engine, "t", str(seconds))
        eventually(lambda: "fetching" in worker.out)

        assert worker.end(signal.SIGTERM) == code

    assert worker.out.endswith("the program's own end\n")
    assert ("asyncio_0" in worker.err) is bool(code)
    assert job_row(engine, job_id)["state"] == "pending"
