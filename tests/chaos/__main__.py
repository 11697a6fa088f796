"""Runs the chaos test and prints a report. The exit code is 1 if a guarantee was violated."""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Iterator
from contextlib import redirect_stdout
from dataclasses import asdict, fields
from pathlib import Path

from tests.chaos.pool import WORKER_KINDS
from tests.chaos.run import Plan, Report, run
from tests.chaos.supervised import SupervisedReport, run_supervised
from tests.chaos.workload import LEASE_SECONDS, SLOTS


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos", description="Run jobs while injecting faults.")
    parser.add_argument("--jobs", type=int)
    parser.add_argument("--seconds", type=float, help="average duration of a handler")
    parser.add_argument("--kills", type=int, help="stop the faults after this many kills, once each kind has occurred")
    parser.add_argument("--seed", type=int, help="seed for choosing the workers")
    parser.add_argument("--logs", type=Path, help="keep the workers' logs in this directory")
    parser.set_defaults(**asdict(Plan()))
    arguments = parser.parse_args()
    plan = Plan(**{field.name: getattr(arguments, field.name) for field in fields(Plan)})
    with tempfile.TemporaryDirectory() as directory:
        if arguments.logs:
            arguments.logs.mkdir(parents=True, exist_ok=True)
        report = run(plan, arguments.logs or Path(directory))
        with redirect_stdout(None):  # the worker's log would bury the report
            supervised = run_supervised(arguments.logs or Path(directory))
    sys.stdout.write("\n".join(format_report(report, supervised)) + "\n")
    return 1 if report.violations or supervised.violations else 0


def format_report(report: Report, supervised: SupervisedReport) -> Iterator[str]:
    plan, faults, audit = report.plan, report.faults, report.audit
    workers = len(WORKER_KINDS)
    yield f"load        {audit.jobs} jobs and {audit.follow_ups} follow-ups in {report.duration:.0f} s"
    yield f"            {workers} workers x {SLOTS} slots, {LEASE_SECONDS:g} s lease, {plan.seconds:g} s per job"
    yield from (f"            {count} {name}" for name, count in audit.feature_events.items())
    yield f"faults      {faults.kills} workers killed, {faults.kills_while_busy} of them while running jobs"
    yield f"            {faults.freezes} workers frozen, {faults.freezes_past_lease} of them until their leases expired"
    yield f"            {faults.revoked} leases revoked from live workers"
    yield f"            {faults.server_kills} kill -9 and {faults.server_stops} immediate stop of the server"
    yield f"            {faults.leases_outlasted} leases expired while the table was locked"
    yield f"            {report.killed_by_job} workers killed by one of their jobs"
    yield f"            {audit.rejected_payloads} or more rejections of each new payload before a rolling deployment"
    yield f"            {report.running_at_stop} jobs running when all workers were stopped"
    yield f"recovery    {audit.reaped} jobs requeued after their lease expired"
    yield f"            {audit.failed} failed attempts retried"
    yield f"            {audit.repeated_external} jobs repeated an at-least-once effect"
    yield f"            {report.producer_retries} producer transactions retried"
    yield f"            {report.connect_failures} workers could not connect at startup"
    yield f"supervised  {supervised.jobs} jobs in {supervised.processes} processes, with hangs, crashes and an outage"
    yield f"lost        {report.lost}"
    yield f"duplicated  {audit.duplicated}"
    yield from (f"violation   {count} {name}" for name, count in (report.violations | supervised.violations).items())
    yield from report.crashes


if __name__ == "__main__":
    sys.exit(main())
