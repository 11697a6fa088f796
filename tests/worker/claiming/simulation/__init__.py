"""The real dispatcher, planner and executor on a simulated clock, without a database or threads.

- `workloads` describes tasks and their jobs, and makes random workloads from a seed.
- `properties` states what any correct order must do.
- `worker` runs a workload, and checks these properties at each step.

Not simulated: other workers, keys, holds, failing jobs, and the replacement of a process.
"""
