"""What a state directory says of the versions that used it."""

import json
import os
from contextlib import closing
from pathlib import Path

import pytest

from swarmlet import __version__
from swarmlet.api.errors import FailedPrecondition
from swarmlet.node.sockets.local import open_socket
from swarmlet.node.state.directory import FORMAT, Membership, StateDir


def test_a_directory_of_a_later_format_is_refused_and_its_lock_released(tmp_path: Path) -> None:
    file = tmp_path / "version.json"
    file.write_text(json.dumps({"format": FORMAT + 1, "version": "9.1"}))

    with pytest.raises(FailedPrecondition, match=r"written by Swarmlet 9\.1 in format 2; .* up to 1\. Start"):
        StateDir(tmp_path)

    file.unlink()
    StateDir(tmp_path).close()


def test_a_directory_of_an_older_version_is_marked_with_the_current_version(tmp_path: Path) -> None:
    file = tmp_path / "version.json"
    file.write_text(json.dumps({"format": FORMAT, "version": "0.0.1"}))

    state = StateDir(tmp_path)
    state.note_version()

    assert json.loads(file.read_text()) == {"format": FORMAT, "version": __version__}
    state.close()


def test_unknown_membership_fields_from_a_later_version_are_not_treated_as_damage(tmp_path: Path) -> None:
    state = StateDir(tmp_path)
    membership = Membership("one", "swarm", "10.0.0.1:2377", ("10.0.0.1:2377",))
    state.save_membership(membership)
    file = tmp_path / "node.json"
    file.write_text(json.dumps({**json.loads(file.read_text()), "region": "north"}))

    assert state.membership() == membership
    state.close()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory away")
@pytest.mark.parametrize("is_link", [False, True])
def test_a_path_that_another_user_owns_in_a_shared_directory_is_refused(
    tmp_path: Path, is_link: bool
) -> None:
    shared, theirs = tmp_path / "tmp", tmp_path / "tmp" / "swarmlet"
    shared.mkdir()
    shared.chmod(0o1777)
    theirs.symlink_to(tmp_path) if is_link else theirs.mkdir()
    os.lchown(theirs, 12345, 12345)

    with pytest.raises(FailedPrecondition, match="belongs to user 12345"):
        StateDir(theirs / "state")
    with pytest.raises(FailedPrecondition, match="belongs to user 12345"):
        open_socket(theirs / "s.sock", group="", flag="--socket")

    assert not (theirs / "state").exists()
    StateDir(shared / "mine").close()


@pytest.mark.parametrize("name", ["certificates/shop.key", "worker/main.py", "keys", "raft/paper.pdf"])
def test_a_folder_with_files_that_entering_a_swarm_would_delete_is_refused(tmp_path: Path, name: str) -> None:
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).write_text("mine")

    with closing(StateDir(tmp_path)) as state:
        for _ in range(2):
            with pytest.raises(FailedPrecondition, match=rf"{name.partition('/')[0]}, which .* --state-dir"):
                state.note_version()


def test_a_folder_with_other_files_is_accepted(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()

    with closing(StateDir(tmp_path)) as state:
        state.note_version()
        state.worker.mkdir()
        state.note_version()
        state.forget_swarm()

    assert {path.name for path in tmp_path.iterdir()} == {"lock", "lost+found", "version.json"}
