"""Registers the functions of tests as tasks, which is what applications use."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

import sqlalchemy_brooq as brooq


def register_function(
    queue: brooq.Queue, topic: str, function: Callable[..., Any], *, as_handler: bool = False, **options: Any
) -> None:
    """Register a task that calls *function* with the claim, and with the session if it is transactional.

    The task accepts any JSON object. Its result is stored only with ``keep_result=True``.

    Args:
        as_handler: Register *function* itself as a handler, for example because the payload is not an object.
    """
    if as_handler:
        queue.register(topic, function, **options)
        return

    def run(**payload: Any) -> Any:
        return function(brooq.current_claim())

    def run_in_transaction(session: Any, /, **payload: Any) -> Any:
        return function(brooq.current_claim(), session)

    async def arun(**payload: Any) -> Any:
        return await function(brooq.current_claim())

    async def arun_in_transaction(session: Any, /, **payload: Any) -> Any:
        return await function(brooq.current_claim(), session)

    is_async = inspect.iscoroutinefunction(function)
    task: Callable[..., Any]
    if options.get("transactional"):
        task = arun_in_transaction if is_async else run_in_transaction
    else:
        task = arun if is_async else run
    options.setdefault("keep_result", False)
    queue.task(topic, **options)(task)
