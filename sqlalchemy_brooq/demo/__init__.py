"""The program of ``brooq-worker demo``, and a launcher for a local PostgreSQL, which the tests use as well."""
