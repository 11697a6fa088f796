"""A stage for the whole protocol, and what must hold on it. What may happen there is in three parts: `surroundings`,
`statements`, and `play`, which puts all together.

A database remembers every move of every job, connections lose answers, transactions stay open, and the rounds and
handlers of whole workers are steps of a test.
"""

import pytest

pytest.register_assert_rewrite(
    *(f"tests.protocol.{name}" for name in ("promises", "surroundings", "statements", "play"))
)
