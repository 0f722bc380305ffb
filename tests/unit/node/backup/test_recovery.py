"""Recovering a cluster with a single manager, from its Raft files or from a backup."""

import random
from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from swarmlet.node.backup.recovery import found_from_backup, make_group_of_one, restored_store
from swarmlet.raft.directory import RaftFiles
from swarmlet.raft.node import bootstrap
from swarmlet.raft.recovery import Replayed, replay
from swarmlet.store.store import Store
from tests.unit.node.state_directories import NOW, ManagerDir, a_state_directory, keys_of

RNG = random.Random(1)


@pytest.fixture
def manager_dir(tmp_path: Path) -> ManagerDir:
    return a_state_directory(tmp_path / "state")


def replayed(raft: Path) -> tuple[Replayed, Store]:
    files, store = RaftFiles(raft, keys_of(raft.parent)), Store(now=lambda: NOW, rng=RNG)
    try:
        return replay(files.journal, files.snapshot_file.open(), store), store
    finally:
        files.journal.close()


def alone(raft: Path, address: str = "10.0.0.9:2377") -> None:
    make_group_of_one(
        raft, keys_of(raft.parent), node_id="one", address=address, hostname="one", now=NOW, rng=RNG
    )


def backup_of(manager_dir: ManagerDir) -> tuple[pb.BackupHeader, bytes]:
    done, store = replayed(manager_dir.path / "raft")
    header = pb.BackupHeader(
        format=1, cluster_id="cluster", raft_index=done.last_index, raft_term=7, generation=done.generation
    )
    return header, b"".join(store.snapshot())


def test_the_surviving_manager_keeps_all_state_and_becomes_the_only_manager(manager_dir: ManagerDir) -> None:
    _, before = replayed(manager_dir.path / "raft")

    alone(manager_dir.path / "raft")

    done, store = replayed(manager_dir.path / "raft")
    assert done.members == {"one": "10.0.0.9:2377"}
    for table, former in zip(store.view.all_tables(), before.view.all_tables(), strict=True):
        assert {value.id for value in table} == {value.id for value in former}
    assert store.view.cluster().former_manager_count == before.view.nodes.count("manager", True)
    for name in ("id", "spec", "root_ca", "join_tokens"):
        assert getattr(store.view.cluster(), name) == getattr(before.view.cluster(), name)
    assert store.view.services.get(manager_dir.service.id) == before.view.services.get(manager_dir.service.id)
    roles = {node.id: node.spec.role for node in store.view.nodes}
    assert roles == {
        "one": pb.NODE_ROLE_MANAGER,
        "two": pb.NODE_ROLE_WORKER,
        "three": pb.NODE_ROLE_WORKER,
    }
    assert [node.id for node in store.view.nodes if node.HasField("manager_status")] == ["one"]


def test_recovery_is_refused_on_a_manager_that_has_not_received_the_state(tmp_path: Path) -> None:
    files = RaftFiles(tmp_path, keys_of(tmp_path.parent))
    bootstrap(files, pb.RaftMember(node_id="one", address="a:1"))
    files.journal.close()
    before = (tmp_path / "journal").read_bytes()

    with pytest.raises(FailedPrecondition, match="has not received"):
        alone(tmp_path)

    assert (tmp_path / "journal").read_bytes() == before


def test_a_restored_cluster_keeps_its_state_and_has_a_new_manager(
    manager_dir: ManagerDir, tmp_path: Path
) -> None:
    header, state = backup_of(manager_dir)
    store = restored_store(header, state, now=NOW, rng=RNG)
    cluster = store.view.cluster()
    assert cluster is not None

    found_from_backup(
        tmp_path / "new" / "raft",
        keys_of(tmp_path / "new"),
        pb.RestoreRequest(header=header),
        store,
        node_id="new",
        address="10.0.0.9:2377",
        hostname="fresh",
        now=lambda: NOW,
        rng=RNG,
    )

    done, restored = replayed(tmp_path / "new" / "raft")
    assert done.members == {"new": "10.0.0.9:2377"}
    assert done.generation == header.generation + 1
    assert done.last_index > header.raft_index
    assert restored.view.cluster() == cluster
    assert restored.view.services.by_name("web") is not None
    roles = {node.id: node.spec.role for node in restored.view.nodes}
    assert {k for k, role in roles.items() if role == pb.NODE_ROLE_MANAGER} == {"new"}
    assert {"one", "two", "three"} < roles.keys()


def test_a_backup_with_a_wrong_cluster_id_newer_format_or_invalid_state_is_refused(
    manager_dir: ManagerDir,
) -> None:
    header, state = backup_of(manager_dir)
    other = pb.BackupHeader()
    other.CopyFrom(header)
    other.cluster_id = "other"
    newer = pb.BackupHeader()
    newer.CopyFrom(header)
    newer.format = 2

    for wrong, content in ((other, state), (newer, state), (header, b"\xff\xff"), (header, b"")):
        with pytest.raises(InvalidArgument):
            restored_store(wrong, content, now=NOW, rng=RNG)
