"""A client for the API and the dashboard."""

from tests.support.dashboard import api

__all__ = ["api"]
