"""How the daemon logs: structlog to stderr, key=value or one JSON object a line."""

import logging
import math
import sys
import time
from contextlib import suppress

import structlog
from structlog.tracebacks import ExceptionDictTransformer
from structlog.typing import EventDict

from swarmlet.api.errors import InvalidArgument

LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}
REPEAT_SECONDS = 60.0
_LINES_MAX = 256


class _LossyLogger(structlog.PrintLogger):
    """Drops a line that cannot be written, as on a full disk: the work that it reports must continue."""

    def msg(self, message: str) -> None:
        with suppress(OSError):
            super().msg(message)

    debug = info = warning = error = critical = msg


class RepeatFilter:
    """Lets equal lines that are logged with `may_repeat=True` pass once a minute, and counts the others."""

    def __init__(self) -> None:
        self._repetitions: dict[str, tuple[float, int]] = {}
        """By line: when it last passed, and how often it was dropped since."""

    def __call__(self, _logger: object, _level: str, line: EventDict) -> EventDict:
        if not line.pop("may_repeat", False):
            return line
        key, now = repr(line), time.monotonic()
        passed_at, dropped = self._repetitions.pop(key, (-math.inf, 0))
        if now - passed_at < REPEAT_SECONDS:
            self._repetitions[key] = passed_at, dropped + 1
            raise structlog.DropEvent
        self._repetitions[key] = now, 0
        if len(self._repetitions) > _LINES_MAX:
            del self._repetitions[next(iter(self._repetitions))]
        return {**line, "repeated": dropped} if dropped else line


def configure_logging(level: str, log_format: str) -> None:
    """Sets up the daemon's log. Raises InvalidArgument for an unknown level or format."""
    if level not in LEVELS:
        raise InvalidArgument(f"unknown log level {level!r}: choose one of {', '.join(LEVELS)}")
    renderers: dict[str, list[structlog.typing.Processor]] = {
        "json": [
            # By default it writes the local variables of every function, which may be secrets.
            structlog.processors.ExceptionRenderer(ExceptionDictTransformer(show_locals=False)),
            structlog.processors.JSONRenderer(),
        ],
        "text": [
            structlog.processors.format_exc_info,
            structlog.processors.KeyValueRenderer(key_order=["timestamp", "level", "event"]),
        ],
    }
    if log_format not in renderers:
        raise InvalidArgument(f"unknown log format {log_format!r}: choose text or json")
    logger = _LossyLogger(sys.stderr)
    structlog.configure(
        processors=[
            RepeatFilter(),
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            *renderers[log_format],
        ],
        wrapper_class=structlog.make_filtering_bound_logger(LEVELS[level]),
        logger_factory=lambda *_: logger,
    )
    logging.basicConfig(
        level=logging.WARNING, stream=sys.stderr, format="level=%(levelname)s %(name)s: %(message)s"
    )
