"""The supervisor behind ``run`` and ``dev``, which starts worker processes and restarts them.

The supervisor spawns each worker as a new command instead of forking, so no engine, thread or lock is shared. It never
loads the application, and learns the settings it needs from its first worker.

To keep the process small, only `child`, which runs in the workers, may import SQLAlchemy or click.
"""
