"""How the daemon logs: structlog to stderr, key=value or one JSON object a line."""

from __future__ import annotations

import logging
import sys
from contextlib import suppress

import structlog
from structlog.tracebacks import ExceptionDictTransformer

from swarmlet.api.errors import InvalidArgument

LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}


class _LossyLogger(structlog.PrintLogger):
    """Drops a line that cannot be written, as on a full disk: the work that it reports has to go on."""

    def msg(self, message: str) -> None:
        with suppress(OSError):
            super().msg(message)

    debug = info = warning = error = critical = msg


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
