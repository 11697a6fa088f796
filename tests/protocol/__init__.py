"""A Hypothesis state machine for the whole lease protocol.

It is built in layers: `invariants`, `client_rules`, `store_rules` and `worker_rules`. `harness` provides the database,
in which a trigger logs every change to a job, and `faults` the connections that lose responses.
`limit_rules` is a variant whose topics have limits, and `workflow_rules` one with unique keys, batches, messages and
failure hooks.
"""

import pytest

_MODULES = "invariants", "client_rules", "store_rules", "worker_rules", "limit_rules", "workflow_rules"
pytest.register_assert_rewrite(*(f"tests.protocol.{name}" for name in _MODULES))
