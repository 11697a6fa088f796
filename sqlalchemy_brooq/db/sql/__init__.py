"""SQL statements, as functions that build a SQLAlchemy Core expression and execute nothing.

Producers use `enqueue`; workers use `claim`, `leases` and `retention`; the CLI, the dashboard and the metrics use
`jobs`, `stats` and `catalog`. `common` has the fence and other shared expressions.

In the docstrings, a name such as ``job_id`` that is not a column is a bound parameter, and "returns (id, topic)" lists
the columns of the statement's result. A condition is often wrapped in ``IS TRUE``: the planner then cannot match it
with the predicate of a partial index, and finds the rows by their primary key instead of scanning that index.
"""
