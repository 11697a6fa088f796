"""The engine: claims jobs, runs their handlers, keeps their leases, and settles them.

It uses threads and event loops. The SQL is in `statements`, and `store` runs it.
"""
