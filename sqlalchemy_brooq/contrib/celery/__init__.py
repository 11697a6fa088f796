"""Celery tasks without a broker: a provisional aid for migration. It needs the extra ``celery``.

Celery's own code builds each message and runs each task. This package replaces the broker, the worker and beat.
"""

from sqlalchemy_brooq.contrib.celery.app import Celery

__all__ = ["Celery"]
