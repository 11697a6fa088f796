"""Runs a workload while workers and the server fail, then checks the guarantees against the database."""
