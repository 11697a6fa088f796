"""A Hypothesis state machine for the whole lease protocol.

It is built in layers: `invariants`, `client_rules`, `store_rules` and `worker_rules`. `harness` provides the database,
in which a trigger logs every change to a job, and `faults` the connections that lose responses.
`limit_rules` is a variant whose topics have limits.
"""

import pytest

pytest.register_assert_rewrite(
    *(f"tests.protocol.{name}" for name in ("invariants", "client_rules", "store_rules", "worker_rules", "limit_rules"))
)
