"""The worker: claims jobs, runs their handlers, renews their leases and settles them.

A job is a row that the application's session has inserted. These functions build the statements that a worker runs:

1. `db.sql.claim.candidates` locks ready rows with ``select().with_for_update(skip_locked=True)``. ``SKIP LOCKED`` makes
   other workers pass over these rows instead of waiting. `db.sql.claim.claim` gives them a lease in the same statement.
2. `db.sql.leases.renew` extends the lease while the handler runs. If the worker dies, the lease expires, and
   `db.sql.leases.reap` requeues the job.
3. `db.sql.claim.settle` writes the outcome into the same row, but only if the worker still owns the job.

Start with `worker.Worker`, which creates the other components.
"""
