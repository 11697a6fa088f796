"""Benchmarks against bare SQL and other queues: ``python -m tests.benchmark --help``.

`scenarios` defines what is measured, and `contestants` the queues that are compared. `runner` interleaves the
measurements, and `report` formats the results.
"""
