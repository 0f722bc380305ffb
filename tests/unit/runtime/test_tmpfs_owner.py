import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.runtime import tmpfs_owner
from swarmlet.runtime.base import TaskResources
from swarmlet.runtime.task_files import TaskFiles
from tests.builders import a_secret, an_id
from tests.unit.runtime.builders import make_task


@pytest.fixture
def state(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path / "state"
    tmpfs_owner.remove_all(tmp_path / "state")


def _secret_of(owner: str, state: Path) -> Path:
    """Of a task of the daemon of `state` while it was this node."""
    tmpfs_owner.keep_only(owner, state)
    secret, task = a_secret(), make_task()
    reference = pb.SecretReference(secret_id=secret.id, secret_name="key", file=pb.FileTarget(name="key"))
    task.spec.container_spec.secrets.append(reference)
    (file,) = TaskFiles(owner).create(task, TaskResources({secret.id: secret}))
    return file.path


def test_a_daemon_keeps_the_secrets_of_its_node_id_and_removes_those_of_its_former_id(state: Path) -> None:
    node_id = an_id("node")
    before = _secret_of(node_id, state)
    tmpfs_owner.keep_only(node_id, state)
    assert before.exists()

    now = _secret_of(an_id("now"), state)

    assert not before.exists()
    assert now.exists()


def test_a_daemon_without_a_swarm_removes_its_own_secret_files_but_not_those_of_others(state: Path) -> None:
    lost = _secret_of(an_id("lost"), state)
    others = _secret_of(an_id("others"), state.parent / "another")

    tmpfs_owner.remove_all(state)

    assert not lost.exists()
    assert others.exists()
    tmpfs_owner.remove_all(state.parent / "another")


def test_an_owner_link_is_removed_only_once_its_directory_is_gone(state: Path) -> None:
    secret = _secret_of(an_id("node"), state)
    memory = secret.parent.parent.parent
    notes = {note for note in memory.glob(".swarmlet-*") if note.resolve() == secret.parent.parent}

    tmpfs_owner.remove_dangling_links(state)
    assert [note.is_symlink() for note in notes] == [True]
    shutil.rmtree(secret.parent.parent)
    tmpfs_owner.remove_dangling_links(state)

    assert [note.is_symlink() for note in notes] == [False]


def test_an_owner_link_to_an_unrelated_directory_is_not_followed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    memory, precious = tmp_path / "memory", tmp_path / "precious"
    memory.mkdir()
    precious.mkdir()
    monkeypatch.setattr(tmpfs_owner, "memory_directories", lambda: [memory])
    tmpfs_owner.keep_only("node", tmp_path / "state")
    (note,) = memory.iterdir()
    note.unlink()
    note.symlink_to(precious)

    tmpfs_owner.remove_all(tmp_path / "state")

    assert precious.exists()
