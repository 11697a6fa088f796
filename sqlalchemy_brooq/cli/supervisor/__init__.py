"""The supervisor of ``brooq-worker run --processes N``: a small process that starts the workers, and restarts them.

It is a program of its own (``__main__``), and starts the workers as new processes with their command. So it has no
engine or thread that a fork could damage, needs little memory, and hardly anything in it can fail.

For this it imports only the standard library, prometheus_client, and those modules of this package that need nothing
else: `serving`, `metrics`, `gauges` and `errors`. It has no settings and no database connection; the workers send it
what it needs to know (`channel`).
"""
