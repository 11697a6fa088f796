"""Rules that run single statements: settle and claim, renew, release, reap and retention."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any
from uuid import UUID

from hypothesis import strategies as st
from hypothesis.stateful import rule

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.models.outcomes import JOB_EXPIRED, Outcome
from sqlalchemy_brooq.states import CLAIMABLE, TERMINAL, Event, JobState
from sqlalchemy_brooq.worker.store import ClaimStatus, Settlement
from tests.protocol.changes import ChangeKind, Row, Snapshot, needs_hook, original_of
from tests.protocol.client_rules import ClientRules
from tests.protocol.faults import Fault, FaultyConnection, ResponseLost
from tests.protocol.harness import Harness, OpenTransaction
from tests.protocol.invariants import check_claim_order, check_returned_claims
from tests.protocol.strategies import (
    CLAIM_CHOICES,
    EXPIRING_LEASES,
    OUTCOMES,
    PICKS,
    RARE_FAULT,
    RELEASED,
    SETTLEMENTS,
    WORKER,
    ClaimSource,
)
from tests.protocol.workers import MAX_REQUEUES, RETENTION, TOPICS, SteppedWorker, StoreClient


class StoreRules(ClientRules):
    """Adds two store clients, which try any claim with any outcome, to exercise the fence."""

    def __init__(self, harness: Harness, workers: Sequence[SteppedWorker]) -> None:
        super().__init__(harness, workers)
        self.store_clients = [StoreClient(harness, f"store{n}") for n in range(2)]
        #: Every claim that was ever returned.
        self.claims: list[Claim] = []

    @rule(index=WORKER, want=st.integers(0, 4), settles=SETTLEMENTS, fault=RARE_FAULT)
    def settle_and_claim(
        self, index: int, want: int, settles: list[tuple[ClaimSource, int, str]], fault: Fault | None
    ) -> None:
        """Settle arbitrary claims and claim up to *want* jobs."""
        client = self.store_clients[index]
        settlements = [Settlement(claim, OUTCOMES[name]) for claim, name in self.choose_claims(client, settles)]
        ends = {
            claim.id: outcome
            for claim, outcome in settlements
            if self.snapshot.is_held(claim, client.name) and self.snapshot.is_unlocked(claim.id)
        }
        snapshot, ready = self.snapshot, self.ready(TOPICS)
        if not (want or settlements):
            return
        client.order.update(client.store.search(TOPICS).backlogs, complete=True)
        request = client.order.request(want) if want else None
        with client.connection.inject(fault):
            try:
                result = client.store.settle_and_claim(settlements, request)
            except ResponseLost:
                self.check_lost_response(client.connection, fault, ends, client.name)
                return
        batches = [result.claims]
        while request is not None:  # the slots that a backlog leaves unused go to the next claim
            client.order.record(request, batches[-1])
            missing = request.want - len(batches[-1])
            request = client.order.request(missing) if missing and client.order.backlogs() else None
            if request is not None:
                batches.append(client.store.settle_and_claim((), request).claims)
        changes = self.expect(ends=ends, claimer=client.name)
        check_claim_order([change.old for change in changes[ChangeKind.CLAIM]], ready, want)
        claims = [claim for batch in batches for claim in batch]
        assert {claim.id for claim in claims} == {change.id for change in changes[ChangeKind.CLAIM]}
        for batch in batches:
            ids = {claim.id for claim in batch}
            check_returned_claims(batch, [each for each in changes[ChangeKind.CLAIM] if each.id in ids], client.name)
        self.claims += claims
        unwritten = [settlements[position].claim for position in result.unwritten]
        assert {claim.id for claim, *_ in settlements if claim not in unwritten} == ends.keys()
        assert client.store.claim_statuses(unwritten) == [
            expected_status(claim, snapshot, self.snapshot, client.name) for claim in unwritten
        ]

    def choose_claims(
        self, client: StoreClient, choices: Iterable[tuple[ClaimSource, int, Any]]
    ) -> list[tuple[Claim, Any]]:
        """Return distinct claims, each with its chosen value, in lock order."""
        alive = [claim for claim in self.claims if self.snapshot.is_held(claim, client.name)]
        jobs = {claim.id for claim in alive}
        stale = [claim for claim in self.claims if claim.id in jobs and claim not in alive]
        others = [
            claim for claim in self.claims if self.snapshot.is_held(claim, claim.lease.worker) and claim not in alive
        ]
        by_source = {
            ClaimSource.OWN: alive,
            ClaimSource.STALE: stale,
            ClaimSource.OTHERS: others,
            ClaimSource.ANY: self.claims,
        }
        found: dict[Claim, Any] = {}
        for source, pick, choice in choices:
            if claims := by_source[source]:
                found[claims[-1 - pick % len(claims)]] = choice  # prefer recent claims
        return sorted(found.items(), key=lambda pair: (pair[0].id, pair[0].claimed_at))

    def check_lost_response(
        self, connection: FaultyConnection, fault: Fault | None, ends: Mapping[UUID, Outcome], claimer: str
    ) -> None:
        if connection.open_transaction is not None:
            self.harness.open.append(
                OpenTransaction(connection.open_transaction, lambda change: ends.get(change.id), claimer)
            )
        changes = self.expect(ends=ends if fault is Fault.AFTER else {}, claimer=claimer)
        assert fault is Fault.AFTER or not changes[ChangeKind.CLAIM]

    @rule(index=WORKER, choices=CLAIM_CHOICES, leases=EXPIRING_LEASES, releases=st.booleans())
    def renew_and_release(
        self, index: int, choices: list[tuple[ClaimSource, int, None]], leases: Iterable[int], releases: bool
    ) -> None:
        """Expire some leases, renew some claims, and optionally release the client's other jobs."""
        self.expire_leases(leases)
        claims = [claim for claim, _ in self.choose_claims(self.store_clients[index], choices)]
        self.renew(self.store_clients[index], claims)
        if releases:
            self.release(self.store_clients[index], claims)

    def renew(self, client: StoreClient, claims: list[Claim]) -> None:
        snapshot = self.snapshot
        held = [
            snapshot.is_held(claim, client.name) and snapshot.rows[claim.id].locked_until >= snapshot.now
            for claim in claims
        ]
        due = [is_held and snapshot.is_unlocked(claim.id) for claim, is_held in zip(claims, held, strict=True)]

        result = client.store.renew(claims)

        assert client.store.still_owned(claims) == held
        changes = self.expect(renewal={claim.id for claim, is_due in zip(claims, due, strict=True) if is_due})
        until = {change.id: change.new.locked_until for change in changes[ChangeKind.RENEWAL]}
        assert result == [until[claim.id] if is_due else None for claim, is_due in zip(claims, due, strict=True)]

    def release(self, client: StoreClient, known: list[Claim]) -> None:
        keys = {(claim.id, claim.claimed_at) for claim in known}
        ends = {
            row.id: RELEASED
            for row in self.snapshot.rows.values()
            if row.state == JobState.PROCESSING
            and row.locked_until >= self.snapshot.now
            and row.locked_by == client.name
            and (row.id, row.claimed_at) not in keys
            and self.snapshot.is_unlocked(row.id)
        }
        assert {job.id for job in client.store.release_orphans(known)} == ends.keys()
        self.expect(ends=ends)

    @rule(who=st.sampled_from([0, 1, None]), guarded=st.booleans(), batch=st.integers(1, 5), leases=EXPIRING_LEASES)
    def reap(self, who: int | None, guarded: bool, batch: int, leases: Iterable[int]) -> None:
        """Expire some leases, then run the reaper of worker *who*, or the bare statement if that is ``None``."""
        self.expire_leases(leases)
        if who is not None:
            worker, expired = self.workers[who], self.expired()
            assert worker.run_service("reaper")
            self.check_reaped(None, expired, worker.guards)
            return
        expired, guards = self.expired()[:batch], MAX_REQUEUES if guarded else {}
        jobs = self.store_clients[0].store.reap(guards, batch)
        self.check_reaped({job.id: job.state for job in jobs}, expired, guards)

    def expired(self) -> list[Row]:
        rows = [
            row
            for row in self.snapshot.rows.values()
            if row.state == JobState.PROCESSING
            and row.locked_until < self.snapshot.now
            and self.snapshot.is_unlocked(row.id)
        ]
        return sorted(rows, key=lambda row: (row.locked_until, row.id))

    def check_reaped(
        self, result: Mapping[UUID, str] | None, expired: Sequence[Row], guards: Mapping[str, int]
    ) -> None:
        dead = {row.id for row in expired if row.topic in guards and row.requeues >= guards[row.topic]}
        rows = self.snapshot.rows
        waiting = {row.id for row in rows.values() if row.state in CLAIMABLE or row in expired} - dead
        # A worker's reaper goes on to cancel expired jobs, including those that it has just requeued.
        canceled = {id_ for id_ in waiting - self.snapshot.locked if rows[id_].expires_at and result is None}
        ends = dict.fromkeys(canceled, Outcome(Event.CANCELED, error=JOB_EXPIRED.error))
        changes = self.expect(reaps=[row.id for row in expired], ends=ends)
        found = {change.id: change.new.state for change in changes[ChangeKind.REAP]}
        assert {id_ for id_, state in found.items() if state == JobState.DEAD} == dead
        assert result is None or result == found

    @rule(index=WORKER, picks=PICKS)
    def run_retention(self, index: int, picks: list[int]) -> None:
        """Age some jobs and run retention, which must delete only the finished ones."""
        old = "UPDATE job SET updated_at = now() - %s - interval '1 s' WHERE id = ANY(%s)"
        self.harness.edit(old, RETENTION, [row.id for row in self.pick(picks)])
        self.expect()
        rows = self.snapshot.rows.values()
        due = {row.id for row in rows if row.state in TERMINAL and row.updated_at < self.snapshot.now - RETENTION}
        assert self.workers[index].run_service("retention")
        self.check_deleted(due - self.snapshot.locked)

    def check_deleted(self, due: set[UUID]) -> None:
        """Retention keeps a replay as long as its original, which it may reach only later in the same pass."""
        rows = self.snapshot.rows
        due = {job_id for job_id in due if not needs_hook(rows[job_id])}
        changes = self.observe()
        deleted = {change.id for change in changes.pop(ChangeKind.DELETE)}
        assert not any(changes.values())
        assert {job_id for job_id in due if original_of(rows[job_id]) not in rows} <= deleted <= due
        assert not any(original_of(rows[job_id]) in self.snapshot.rows for job_id in deleted)


def expected_status(claim: Claim, before: Snapshot, after: Snapshot, worker_name: str) -> ClaimStatus:
    """Return the status that the store must report for a claim whose outcome was not written."""
    row = after.rows.get(claim.id)
    same = row is not None and row.claimed_at == claim.claimed_at
    return ClaimStatus(before.is_held(claim, worker_name), JobState(row.state) if row and same else None)
