"""Runs middleware: generator functions that wrap an attempt."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import aclosing, closing, contextmanager
from types import TracebackType
from typing import Any, Final

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.errors import Suspended, mark_misuse
from sqlalchemy_brooq.util.log import log
from sqlalchemy_brooq.worker.execution import retry

Middleware = Callable[[Claim], Any]

_RETURNED: Final = object()


class MiddlewareCall:
    """A context manager that runs one middleware for one attempt. ``async with`` accepts sync middleware too.

    Unlike with ``contextlib.contextmanager``, the generator cannot suppress an exception. It can raise a different one,
    unless the original is an interruption or a suspension, by which the worker ends the attempt.
    """

    def __init__(self, middleware: Middleware, claim: Claim) -> None:
        self._generator = middleware(claim)

    def __enter__(self) -> None:
        self._check_yielded(next(self._generator, _RETURNED))

    def __exit__(self, _type: object, error: BaseException | None, trace: TracebackType | None) -> None:
        with self._finishing(error, trace), closing(self._generator) as generator:
            if error is None:
                generator.send(None)
            else:
                generator.throw(error)

    async def __aenter__(self) -> None:
        if inspect.isgenerator(self._generator):
            self.__enter__()
        else:
            self._check_yielded(await anext(self._generator, _RETURNED))

    async def __aexit__(self, _type: object, error: BaseException | None, trace: TracebackType | None) -> None:
        if inspect.isgenerator(self._generator):
            self.__exit__(_type, error, trace)
            return
        with self._finishing(error, trace):
            async with aclosing(self._generator) as generator:
                if error is None:
                    await generator.asend(None)
                else:
                    await generator.athrow(error)

    def _check_yielded(self, value: object) -> None:
        if value is _RETURNED:
            name = self._generator.__name__
            message = f"middleware {name} returned without yielding; raise brooq.CancelJob to skip a job"
            raise mark_misuse(RuntimeError(message))

    @contextmanager
    def _finishing(self, error: BaseException | None, trace: TracebackType | None) -> Iterator[None]:
        """Wrap the code of the middleware after its ``yield``, and propagate an exception that it raises anew.

        If the middleware returns, or re-raises the handler's *error*, nothing is raised here, and the ``with``
        statement propagates *error* itself. A second ``yield`` is a misuse.
        """
        name = self._generator.__name__
        try:
            yield
            # A second yield after an error may be the middleware's reaction to that error, which need not recur.
            raise mark_misuse(RuntimeError(f"middleware {name} must yield only once"), repeats=error is None)  # noqa: TRY301
        except (StopIteration, StopAsyncIteration):
            pass
        except BaseException as raised:
            # Python wraps a StopIteration that passes through a generator in a RuntimeError.
            if raised is error or (isinstance(error, StopIteration) and raised.__cause__ is error):
                error.with_traceback(trace)  # without the frames of the middleware
            elif error is not None and (retry.is_interruption(error) or isinstance(error, Suspended)):
                log.exception("middleware %s cannot replace %s; its exception is ignored", name, type(error).__name__)
            else:
                raise
