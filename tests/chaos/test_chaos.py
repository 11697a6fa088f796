"""Checks the guarantees against the report of a single chaos run."""

from __future__ import annotations

import pytest

from tests.chaos.faults import MIN_FREEZES_PAST_LEASE
from tests.chaos.run import Plan, Report, run
from tests.chaos.workload import MAX_ATTEMPTS

# The run fails by itself if it stalls, but takes several times as long on a busy machine.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(1500)]


@pytest.fixture(scope="module")
def report(tmp_path_factory: pytest.TempPathFactory) -> Report:
    return run(Plan(), tmp_path_factory.mktemp("chaos"))


def test_faults_hit_running_jobs(report: Report) -> None:
    """Without this, the other tests could pass vacuously."""
    faults = report.faults

    assert report.plan.slots == 24
    assert faults.kills >= 20
    assert faults.kills_while_busy >= faults.kills * 0.8
    assert faults.freezes_past_lease >= MIN_FREEZES_PAST_LEASE
    assert (faults.server_kills, faults.server_stops) == (1, 1)
    assert faults.revoked >= faults.kills
    assert report.audit.reaped >= faults.kills
    assert report.running_at_stop
    assert (faults.table_locks, faults.leases_outlasted > 0) == (1, True)
    assert report.killed_by_job
    assert report.audit.rejected_payloads >= MAX_ATTEMPTS  # so these jobs would be dead if that used attempts


def test_every_committed_job_is_done(report: Report) -> None:
    assert report.audit.jobs == report.enqueued == report.plan.jobs == 3_000
    assert report.audit.not_done == 0


def test_external_effects_happen_at_least_once(report: Report) -> None:
    assert report.audit.lost_external == 0


def test_transactional_effects_happen_exactly_once(report: Report) -> None:
    audit = report.audit

    assert (audit.lost_transactional, audit.duplicated_transactional, audit.orphan_effects) == (0, 0, 0)


def test_chained_jobs_are_enqueued_exactly_once(report: Report) -> None:
    audit = report.audit

    assert audit.follow_ups == report.plan.jobs / 5
    assert (audit.lost_follow_ups, audit.duplicated_follow_ups) == (0, 0)


def test_children_are_resolved_once_and_after_their_parents(report: Report) -> None:
    assert report.audit.released_children >= 100
    assert report.audit.canceled_children >= 5
    assert set(report.audit.graph_violations.values()) == {0}


def test_features_lose_and_repeat_nothing(report: Report) -> None:
    assert [name for name, count in report.audit.feature_events.items() if not count] == []
    assert [name for name, count in report.audit.feature_violations.items() if count] == []


def test_handlers_run_inside_lifespans_and_pools(report: Report) -> None:
    assert set(report.logged_violations.values()) == {0}


def test_all_transitions_are_valid(report: Report) -> None:
    audit = report.audit

    assert (audit.terminal_updates, audit.invalid_transitions, audit.done_twice) == (0, 0, 0)


def test_only_lease_holder_writes_outcome(report: Report) -> None:
    assert report.audit.unfenced_writes == 0


def test_live_leases_are_not_reaped(report: Report) -> None:
    assert report.audit.early_requeues == 0


def test_graceful_stop_releases_all_jobs(report: Report) -> None:
    assert set(report.exit_codes) == {0}
    assert report.held_after_stop == 0
    assert report.processing == 0


def test_limits_and_fifo_order_hold(report: Report) -> None:
    assert (report.audit.exceeded_limits, report.audit.reordered) == (0, 0)


def test_no_worker_crashes(report: Report) -> None:
    assert report.crashes == ()


def test_no_deadlocks(report: Report) -> None:
    assert not report.deadlocks, "\n".join(report.deadlocks)


def test_report_has_no_violations(report: Report) -> None:
    assert report.violations == {}
