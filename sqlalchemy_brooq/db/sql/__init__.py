"""All SQL statements of the library, as functions that return a SQLAlchemy Core expression and run nothing.

There is a module for each user of statements:

- producers, in the consumer's transactions: `producing`
- workers: `exchange` (the pump), `upkeep` (heartbeat and reaper), `retention`, `locks`, `watching` (gauges)
- the command line and the dashboard: `browsing`, `searching`, `overview`, `operating`, `checking` (the doctor)
- migrations: `schema`; the testing kit: `testing`

`fence` has the condition that guards every write about a claim, and states as SQL literals. `shapes` has other parts
that several statements share.
"""
