"""The background services of a worker. Each is a `Service` with a thread of its own, or a part of one."""
