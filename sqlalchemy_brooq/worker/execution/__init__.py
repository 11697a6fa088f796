"""The execution of claimed jobs: slots, the call of the handler, transactions, steps and outcomes."""
