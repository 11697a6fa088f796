"""The background services of a worker. Each `Service` has a thread; `hooks` and `messages` run on the resolver's."""
