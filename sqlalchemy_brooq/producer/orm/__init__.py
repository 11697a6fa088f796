"""The session listeners that make ``session.add(Job(...))`` enqueue a job.

If the flush inserted the jobs, a duplicate key would abort the application's transaction. So the listeners insert them
with ``ON CONFLICT DO NOTHING``, and make their objects persistent. A rollback makes the objects transient again. An
invalid job stays pending and fails every flush, so the other changes cannot commit without it.

A job with a *conflict key* (an idempotency, unique or debounce key) can wait for another transaction, so it is written
at the end of the flush. All transactions then lock the application's rows first, and cannot deadlock on the job.

A new job takes the first route that applies. The last column names the list of `session.SessionState` that it waits in.

==================  =============================================  ==============================  =================
The job is added    Condition                                      It is inserted                  It waits in
==================  =============================================  ==============================  =================
outside of a flush  The flush has a job with a conflict key, and   at the end of the next flush    ``added``, then
                    other changes that do not need this job.                                       ``deferred``
outside of a flush  Otherwise.                                     before the next flush           ``added``
during a flush      It is plain, and has no relative time.         by the ORM, like any object     ``left_to_flush``
during a flush      Other jobs are deferred, or it has a conflict  at the end of the flush, or     ``deferred``
                    key and the flush has other changes. Its       earlier if a change needs it
                    class has no relationships.
during a flush      Otherwise.                                     at once
after the commit    Always.                                        at once, in a new transaction
==================  =============================================  ==============================  =================

"During a flush" lasts from the insert of the ``added`` jobs to the ``after_flush`` event. If the session has had no job
before, it is the whole flush. `session.enqueue` returns the id of the row, so it inserts at once, unless the ORM can
insert the job in a running flush.

The listeners are registered on the `sqlalchemy.orm.Session` class, so they work in every session without setup. A
session without jobs pays for them too: an ``isinstance()`` per added or changed object, and a few lookups per event.
With the listeners in ``worker/execution/``, a transaction that writes one row makes about a fifth more function calls.
"""
