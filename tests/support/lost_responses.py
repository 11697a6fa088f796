"""Losing the response to a statement that the server has committed."""

from __future__ import annotations

from collections.abc import Callable

from sqlalchemy import event

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.queue import queue_state


def lose_next_response(queue: brooq.Queue, before_error: Callable[[], None] = lambda: None) -> None:
    """Let the dispatcher's next write commit, but lose its response."""
    source = queue_state(queue).worker_engine()

    def lose(connection: object, cursor: object, statement: str, *_: object) -> None:
        if "claimed AS" in statement or "settled AS" in statement:
            cursor_rows = getattr(cursor, "rowcount", 0)
            if cursor_rows:
                event.remove(source, "after_cursor_execute", lose)
                before_error()
                raise ConnectionError("the response was lost")

    event.listen(source, "after_cursor_execute", lose)
