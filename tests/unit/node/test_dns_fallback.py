"""How a daemon hands DNS over to its DNS fallback."""

import fcntl
import os
import resource
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from swarmlet.node import dns_fallback

MANY = 1100


@pytest.fixture
def may_open_many_files() -> Iterator[None]:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (before[1], before[1]))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


@pytest.mark.usefixtures("may_open_many_files")
def test_the_handover_to_the_dns_fallback_works_with_high_file_descriptors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reading, answering = os.pipe()
    output = os.fdopen(fcntl.fcntl(reading, fcntl.F_DUPFD_CLOEXEC, MANY), "rb")
    os.close(reading)
    requested = os.fdopen(answering, "wb")
    process = SimpleNamespace(stdin=requested, stdout=output, returncode=None)
    monkeypatch.setattr(dns_fallback.subprocess, "Popen", lambda *_, **__: process)

    dns_fallback.DnsFallback(tmp_path / "attachments.json", tmp_path / "endpoints").take_over()

    assert output.closed
    assert process.returncode == 0
