"""A daemon on the state of a swarm that has newer versions."""

import re
import shutil
from pathlib import Path

import pytest

import swarmlet
from swarmlet.api.features import FEATURE_LEVEL
from tests.e2e.labs import Daemons


@pytest.fixture
def newer(tmp_path: Path) -> Path:
    """A build that knows one more level of features."""
    package = tmp_path / "newer" / "swarmlet"
    shutil.copytree(Path(swarmlet.__file__).parent, package, ignore=shutil.ignore_patterns("__pycache__"))
    features = package / "api" / "features.py"
    raised, count = re.subn(
        r"(?m)^FEATURE_LEVEL = \d+$", f"FEATURE_LEVEL = {FEATURE_LEVEL + 1}", features.read_text()
    )
    assert count == 1
    features.write_text(raised)
    return package.parent


def test_an_older_version_refuses_a_newer_state_without_modifying_it(daemons: Daemons, newer: Path) -> None:
    commands = daemons.ready("manager1", build=newer)
    commands.swarmlet("swarm", "init")
    commands.create("kept")
    daemons.kill("manager1")

    older = daemons.start("manager1")

    _, output = older.communicate(timeout=60)
    assert older.returncode != 0
    assert f"the state of the swarm has feature level {FEATURE_LEVEL + 1}" in output
    assert "install a newer one here" in output
    assert "Traceback" not in output
    again = daemons.ready("manager1", build=newer)
    again.until(lambda: "kept" in again.swarmlet("service", "ls"), "the newer version with all it had")
