"""How a daemon hands DNS over to its deputy."""

from __future__ import annotations

import fcntl
import os
import resource
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from swarmlet.node import dns_fallback as deputy

MANY = 1100


@pytest.fixture
def may_open_many_files() -> Iterator[None]:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (before[1], before[1]))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


@pytest.mark.usefixtures("may_open_many_files")
def test_a_daemon_with_many_open_files_waits_until_its_deputy_answers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reading, answering = os.pipe()
    said = os.fdopen(fcntl.fcntl(reading, fcntl.F_DUPFD_CLOEXEC, MANY), "rb")
    os.close(reading)
    asked = SimpleNamespace(close=lambda: os.close(answering))
    process = SimpleNamespace(stdin=asked, stdout=said, returncode=None)
    monkeypatch.setattr(deputy.subprocess, "Popen", lambda *_, **__: process)

    deputy.Deputy(tmp_path / "attachments.json", tmp_path / "endpoints").take_over()

    assert said.closed
    assert process.returncode == 0
