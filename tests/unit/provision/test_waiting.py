"""The timeout of a wait that makes progress."""

from types import SimpleNamespace

import pytest

from swarmlet.client.errors import CliError
from swarmlet.provision import waiting


def test_the_timeout_restarts_whenever_the_remaining_work_shrinks(monkeypatch):
    slept = []
    monkeypatch.setattr(waiting, "time", SimpleNamespace(sleep=slept.append, monotonic=lambda: sum(slept)))

    with pytest.raises(CliError, match="not empty after 3 s"):
        waiting.wait_until(lambda: "not empty", 3, lambda: max(6 - int(sum(slept)) // 2, 1))

    assert sum(slept) == 13.5
