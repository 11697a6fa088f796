"""A local PostgreSQL server for the demo, development and tests."""
