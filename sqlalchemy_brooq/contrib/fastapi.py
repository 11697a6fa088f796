"""FastAPI and Starlette: run the worker with the application, and mount the dashboard."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

from starlette.applications import Starlette

import sqlalchemy_brooq as brooq

__all__ = ["lifespan", "mount_dashboard"]


def lifespan(queue: brooq.Queue) -> Callable[[Any], AbstractAsyncContextManager[None]]:
    """Return a lifespan that runs the worker of *queue* in the application: ``FastAPI(lifespan=lifespan(queue))``.

    Async tasks run in the application's event loop. At shutdown the worker stops gracefully. The queue stays open, so
    tests can start the application repeatedly.
    """

    @asynccontextmanager
    async def run_worker(_app: object) -> AsyncIterator[None]:
        await queue.astart()
        try:
            yield
        finally:
            await queue.astop()

    return run_worker


def mount_dashboard(app: Starlette, queue: brooq.Queue, path: str = "/queue", **options: Any) -> None:
    """Serve the dashboard and the HTTP API under *path*. Requires the ``web`` extra.

    FastAPI's dependencies do not apply to a mounted application, so the dashboard checks access itself. Every request
    returns 404 until you pass ``token``, ``read_token``, ``authorize`` or ``anonymous``, or set ``api_token``.

    Args:
        app: The application.
        queue: The queue, which may be bound later.
        path: The URL prefix.
        options: The keyword arguments of ``sqlalchemy_brooq.web.create_app``.
    """
    from sqlalchemy_brooq.web import create_app  # noqa: I001 - first, because its ImportError names the extra
    from a2wsgi import WSGIMiddleware

    app.mount(path, WSGIMiddleware(create_app(queue, **options)))  # type: ignore[arg-type]
