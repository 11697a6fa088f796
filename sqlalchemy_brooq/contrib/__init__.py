"""Integrations with Flask, FastAPI, Sentry and Celery."""
