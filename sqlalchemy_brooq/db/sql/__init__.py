"""SQL statements, as functions that build a SQLAlchemy Core expression and execute nothing.

Producers use `enqueue`; workers use `claim`, `leases` and `retention`; the CLI, the dashboard and the metrics use
`jobs`, `stats` and `catalog`. `common` holds the fence and other shared expressions.
"""
