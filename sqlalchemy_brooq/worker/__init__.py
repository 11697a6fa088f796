"""The worker: claims jobs, runs their handlers, renews their leases and settles them.

Start with `worker.Worker`, which creates the other components.
"""
