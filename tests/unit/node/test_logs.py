"""What the daemon writes to its log."""

import json
import subprocess
import sys
from contextlib import suppress
from types import SimpleNamespace

import pytest
import structlog

from swarmlet.cli.commands.daemon import _LEVELS
from swarmlet.node import logs

pytestmark = pytest.mark.integration

FAILING = """
import sys
from swarmlet.node.logs import configure_logging
configure_logging("info", sys.argv[1])
import structlog

def read(secret):
    raise ValueError("no number")

try:
    read("hun" + "ter2")
except ValueError:
    structlog.get_logger().exception("it failed", node="n1")
"""


@pytest.mark.parametrize("log_format", ["json", "text"])
def test_an_exception_is_logged_without_local_variables(log_format: str) -> None:
    # A process of its own: the format is set for all of one.
    logged = subprocess.run(
        [sys.executable, "-c", FAILING, log_format], capture_output=True, text=True, check=True
    ).stderr

    assert "no number" in logged
    assert "in read" in logged or json.loads(logged)["exception"][0]["frames"][-1]["name"] == "read"
    assert "hunter2" not in logged


def test_every_log_level_that_the_flag_offers_is_supported() -> None:
    script = (
        "import sys; from swarmlet.node.logs import configure_logging as use;"
        "[use(level, 'json') for level in sys.argv[1:]]"
    )

    subprocess.run([sys.executable, "-c", script, *_LEVELS], check=True)


def test_a_line_that_may_repeat_is_logged_once_a_minute_with_its_count(monkeypatch) -> None:
    repeats, passed = logs.RepeatFilter(), []

    for second in range(130):
        monkeypatch.setattr(logs, "time", SimpleNamespace(monotonic=lambda second=second: second))
        with suppress(structlog.DropEvent):
            passed.append(repeats(None, "info", {"event": "no session", "may_repeat": True}))
        assert repeats(None, "info", {"event": "other"})

    assert [line.get("repeated") for line in passed] == [None, 59, 59]
