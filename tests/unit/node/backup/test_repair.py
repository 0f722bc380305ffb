"""What `system repair` refuses, and whether its advice can be followed."""

import os
import re
import shlex
import shutil
from contextlib import closing
from types import SimpleNamespace

import pytest

from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.node.backup import repair
from swarmlet.node.state.directory import StateDir
from tests.unit.node.state_directories import NOW, a_state_directory


@pytest.mark.parametrize("method", [repair.reset, repair.recover_as_single_manager])
def test_only_the_daemons_user_may_repair_the_daemons_files(tmp_path, monkeypatch, method):
    path = a_state_directory(tmp_path / "state").path
    owner = os.geteuid()
    monkeypatch.setattr(repair, "os", SimpleNamespace(geteuid=lambda: owner + 1))

    with pytest.raises(FailedPrecondition, match=f"belongs to user {owner}"):
        method(path, NOW, lambda: "")


def test_the_files_from_before_a_reset_can_still_start_a_new_cluster(tmp_path):
    path = a_state_directory(tmp_path / "state").path
    repair.reset(path, NOW, lambda: "")
    with pytest.raises(FailedPrecondition) as refusal:
        repair.recover_as_single_manager(path, NOW, lambda: "")

    shutil.rmtree(path / "raft")
    shutil.move(re.findall(r"put (\S+) in its place", refusal.value.message)[0], path / "raft")

    assert "only manager now" in repair.recover_as_single_manager(path, NOW, lambda: "")


def test_the_advised_command_quotes_the_directory(tmp_path):
    path = a_state_directory(tmp_path / "my state").path
    with closing(StateDir(path)) as state:
        text = repair.with_remedy(SwarmletError("damaged"), state, state.membership()).message

    words = shlex.split(re.findall(r'"swarmlet (system repair [^"]*)"', text)[0])

    assert words[words.index("--state-dir") + 1] == str(path)
