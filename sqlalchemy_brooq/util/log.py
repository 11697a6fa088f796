"""The worker's logger, which never raises, even if one of the application's log handlers or filters does.

Otherwise a logging error could lose a job that was just claimed, or an outcome that was just written.
"""

from __future__ import annotations

import contextlib
import logging
import traceback
from typing import Any, Final


class SafeLogger(logging.LoggerAdapter[logging.Logger]):
    """A logger that never raises. Exceptions of log handlers and filters are printed to stderr, as `logging` does."""

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        """Log a message. All other methods, such as `info`, call this one."""
        if not self.logger.isEnabledFor(level):
            return
        if isinstance(error := kwargs.get("exc_info"), BaseException):
            # logging would ignore an exception that is falsy, and fail if its attribute access raises.
            kwargs["exc_info"] = (type(error), error, object.__getattribute__(error, "__traceback__"))
        try:
            self.logger.log(level, msg, *args, stacklevel=2, **kwargs)
        except Exception:  # noqa: BLE001 - application code
            if logging.raiseExceptions:
                with contextlib.suppress(Exception):  # stderr may be what is broken
                    traceback.print_exc()


def late_logger(name: str) -> SafeLogger:
    """Return a logger for a message that must not be missed. Call this when it is needed, not on import.

    By default, ``dictConfig`` and ``fileConfig`` disable the loggers that exist by then.
    """
    return SafeLogger(logging.getLogger(name))


log: Final = SafeLogger(logging.getLogger("sqlalchemy_brooq.worker"))
