"""JSON logging: one object per line with time, level, logger, message and context (`request_id`, `job`, `tenant`).

Log calls must not include prompts, keys or URLs. An exception from a third-party library, such as a database driver or
a parser, may quote any of these in its message. Only the type and traceback of such an exception are logged.
"""

from __future__ import annotations

import json
import logging
import traceback
from datetime import UTC, datetime
from typing import Any, TextIO

from magicid.errors import GpuMemoryError, MagicIDError
from magicid.runs._links import LinkError
from serve.database import outage_reason

LOGGERS = ("magicid", "serve")
_STANDARD_ATTRIBUTES = frozenset(logging.makeLogRecord({}).__dict__) | {"message", "asctime", "taskName"}


class JsonFormatter(logging.Formatter):
    """Formats a log record, including its `extra` values, as one line of JSON."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as a JSON object on one line."""
        line: dict[str, Any] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname,
            "logger": record.name,
            "message": record.getMessage(),
        }
        attributes = record.__dict__.items()  # Ray adds attributes that start with an underscore.
        line |= {key: value for key, value in attributes if key not in _STANDARD_ATTRIBUTES and not key.startswith("_")}
        if record.exc_info and record.exc_info[1] is not None:
            line["error"] = describe(record.exc_info[1])
        return json.dumps(line, default=str)


def describe(error: BaseException) -> dict[str, str]:
    """Return an error's type and traceback, plus its message if it is a MagicIDError or a database outage."""
    stack = "".join(traceback.format_tb(error.__traceback__))
    problem = error.problem if isinstance(error, MagicIDError) else outage_reason(error)
    if isinstance(error, LinkError):  # Clients see only an outage, which never ends without the operator's command.
        problem = str(error)
    advice = {"action": error.action} if isinstance(error, GpuMemoryError) else {}  # It names the setting to change.
    return {"type": type(error).__name__, "problem": problem, **advice, "place": stack}


def set_up(level: str, stream: TextIO | None = None) -> None:
    """Send this process's logs to a stream. The default is stderr, which Ray saves in a file per process."""
    handler = logging.StreamHandler(stream)
    handler.setFormatter(JsonFormatter())
    for name in LOGGERS:
        logger = logging.getLogger(name)
        logger.handlers = [handler]
        logger.propagate = False
        logger.setLevel(level)
