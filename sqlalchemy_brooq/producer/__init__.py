"""Enqueue, cancel and replay jobs in the application's transaction."""
