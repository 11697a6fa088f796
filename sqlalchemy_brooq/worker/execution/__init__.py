"""The execution of claimed jobs: their slots, the call of the handler, its transaction and steps, and its outcome."""
