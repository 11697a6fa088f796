"""Enqueue, cancel and replay jobs in the application's transaction.

Jobs enter through the functions in `api` or through ``session.add()``, which `orm` intercepts. Either way they are
validated by `insert.prepare`, written by `insert` and reported to the workers by `notify`.
"""
