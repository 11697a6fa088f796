"""The decision when to claim, and what. `planner` has the rules, and ``docs/architecture.md`` explains them."""
