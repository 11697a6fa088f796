"""The log of ``brooq-worker run`` on stderr, as text or as JSON with one object per line.

In both formats, tracebacks don't contain the parameters that an error of the database quotes.
"""

from __future__ import annotations

import json
import logging
import math
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from types import TracebackType
from typing import Any, Final

from sqlalchemy_brooq.telemetry.logs import JobLogFilter, format_traceback

LEVELS: Final = ("debug", "info", "warning", "error")
FORMATS: Final = ("text", "json")

TEXT: Final = "%(asctime)s %(levelname)-7s %(name)s: %(message)s"
_OWN: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}
"""The attributes that every record has. All others were passed as ``extra``."""

ExcInfo = tuple[type[BaseException], BaseException, TracebackType | None] | tuple[None, None, None]


class TextFormatter(logging.Formatter):
    """Formats records as text. A record about a job starts with its topic, ID and attempt, unless the message
    contains the ID.
    """

    def __init__(self) -> None:
        super().__init__(TEXT)

    def format(self, record: logging.LogRecord) -> str:
        """Return the formatted record."""
        # Another formatter may have left its own traceback here, with all that a database error quotes.
        others, record.exc_text = record.exc_text, None
        try:
            return super().format(record)
        finally:
            record.exc_text = others

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - logging's name
        """Return the line without the traceback."""
        job_id = getattr(record, "job_id", None)
        if job_id is not None and str(job_id) not in record.message:
            topic, attempt = (getattr(record, name, "?") for name in ("topic", "attempt"))
            record.message = f"[{topic} {job_id} attempt {attempt}] {record.message}"
        return super().formatMessage(record)

    def formatException(self, ei: ExcInfo) -> str:  # noqa: N802 - logging's name
        """Return the traceback, without the values that an error of the database quotes."""
        return "" if ei[1] is None else format_traceback(ei[1])


class JsonFormatter(TextFormatter):
    """Formats each record as a JSON object with its time, level, logger and message, and all fields passed as
    ``extra``.
    """

    def format(self, record: logging.LogRecord) -> str:
        """Return the formatted record."""
        line: dict[str, Any] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(),
            "level": record.levelname,
            "logger": record.name,
            "message": record.getMessage(),
        }
        for name, value in _extras(record):
            line.setdefault(name, value)
        if record.exc_info and record.exc_info[1] is not None:
            line["traceback"] = self.formatException(record.exc_info)
        return json.dumps(line)


def log_to_stderr(level: str | None, form: str | None) -> None:
    """Log to stderr, unless the program has configured logging itself. The given options apply in both cases.

    All logging handlers get the filter that adds the job to each record.

    Args:
        level: One of `LEVELS`. ``None`` means the program's level, or else info.
        form: One of `FORMATS`. ``None`` means the program's format, or else text.
    """
    root = logging.getLogger()
    is_ours = not root.handlers
    logging.basicConfig(level=(level or "info").upper())
    if level is not None:
        root.setLevel(level.upper())
    if is_ours or form is not None:
        _write_as(JsonFormatter() if form == "json" else TextFormatter())
    for handler in _handlers():
        handler.addFilter(JobLogFilter())


def _write_as(formatter: logging.Formatter) -> None:
    """Set the formatter of the handlers that write to stdout or stderr. Other handlers keep theirs."""
    root = logging.getLogger()
    streams = [handler for handler in root.handlers if getattr(handler, "stream", None) in (sys.stderr, sys.stdout)]
    if not streams:
        streams = [logging.StreamHandler()]
        root.addHandler(streams[0])
    for handler in streams:
        handler.setFormatter(formatter)


def _handlers() -> Iterator[logging.Handler]:
    loggers = [logging.getLogger(), *logging.root.manager.loggerDict.values()]
    yield from {handler for logger in loggers if isinstance(logger, logging.Logger) for handler in logger.handlers}


def _extras(record: logging.LogRecord) -> Iterator[tuple[str, object]]:
    for name, value in vars(record).items():
        if name not in _OWN:
            yield name, _plain(value)


def _plain(value: object) -> object:
    """Return *value* if JSON can represent it, otherwise a text: no record may get lost because of its fields."""
    if value is None or isinstance(value, bool | int | str) or (isinstance(value, float) and math.isfinite(value)):
        return value
    try:
        return json.loads(json.dumps(value, default=str, allow_nan=False))
    except Exception:  # noqa: BLE001 - the value is the consumer's, and may do anything when it is read
        try:
            return str(value)
        except Exception:  # noqa: BLE001 - the same
            return f"<{type(value).__name__}>"
