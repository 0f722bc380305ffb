"""`system check` on directories that are whole, and on damaged ones: it says so and changes nothing."""

import json
import shutil
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.ca import unlockkey
from swarmlet.ca.identity import FILE_NAME
from swarmlet.ca.unlockkey import InvalidUnlockKey
from swarmlet.node.state.check import Finding, examine
from swarmlet.node.state.directory import StateDir
from swarmlet.node.state.keys import ManagerKeys
from swarmlet.raft.snapshot import Snapshot, SnapshotFile
from swarmlet.raft.state import DATA
from swarmlet.raft.wal import Journal
from tests.builders import a_service
from tests.unit.node.state_directories import NOW, ManagerDir, a_state_directory, add_entry, transaction


@pytest.fixture
def manager_dir(tmp_path: Path) -> ManagerDir:
    return a_state_directory(tmp_path / "state")


def found(manager_dir: ManagerDir) -> list[Finding]:
    return list(examine(manager_dir.path, NOW))


def errors(manager_dir: ManagerDir) -> list[str]:
    return [finding.text for finding in found(manager_dir) if finding.level == "error"]


def contents(path: Path) -> dict[str, bytes]:
    return {str(p.relative_to(path)): p.read_bytes() for p in path.rglob("*") if p.is_file()}


def test_an_intact_directory_has_no_errors(manager_dir: ManagerDir) -> None:
    assert {finding.level for finding in found(manager_dir)} <= {"ok", "note"}
    assert any("1 service, 1 task" in finding.text for finding in found(manager_dir))


def test_a_directory_without_a_swarm_has_no_errors(tmp_path: Path) -> None:
    StateDir(tmp_path / "state").close()

    assert [finding.level for finding in examine(tmp_path / "state", NOW)] == ["ok"]


def test_checking_an_autolocked_manager_requires_its_unlock_key(tmp_path: Path) -> None:
    lock = pb.ManagerLock(unlock_key=bytes(range(32)))
    manager_dir = a_state_directory(tmp_path / "state", lock)
    key = unlockkey.to_text(lock.unlock_key)

    assert {f.level for f in examine(manager_dir.path, NOW, lambda: key)} <= {"ok", "note"}
    with pytest.raises(FailedPrecondition, match="needs to be unlocked"):
        list(examine(manager_dir.path, NOW))
    with pytest.raises(InvalidUnlockKey):
        list(examine(manager_dir.path, NOW, lambda: key.replace("A", "B")))


def test_a_directory_that_is_in_use_empty_or_missing_is_refused_and_left_unchanged(
    manager_dir: ManagerDir, tmp_path: Path
) -> None:
    state = StateDir(manager_dir.path)
    with pytest.raises(FailedPrecondition, match="stop it first"):
        found(manager_dir)
    state.close()
    (tmp_path / "empty").mkdir()

    with pytest.raises(FailedPrecondition, match="not the state directory"):
        list(examine(tmp_path / "empty", NOW))
    with pytest.raises(FailedPrecondition, match="no state directory"):
        list(examine(tmp_path / "none", NOW))

    assert list((tmp_path / "empty").iterdir()) == []
    assert not (tmp_path / "none").exists()


@pytest.mark.integration
@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.data())
def test_any_flipped_bit_in_the_journal_is_detected_and_left_unchanged(
    manager_dir: ManagerDir, data: st.DataObject
) -> None:
    whole = manager_dir.journal.read_bytes()
    content = bytearray(whole)
    bit = data.draw(st.integers(0, len(whole) * 8 - 1))
    content[bit // 8] ^= 1 << bit % 8
    manager_dir.journal.write_bytes(content)
    before = contents(manager_dir.path)

    output = errors(manager_dir)

    assert any("journal" in text for text in output)
    assert contents(manager_dir.path) == before
    manager_dir.journal.write_bytes(whole)


def test_a_truncated_journal_is_reported_and_left_unchanged(manager_dir: ManagerDir) -> None:
    content = manager_dir.journal.read_bytes().rstrip(b"\0")[:-5]
    manager_dir.journal.write_bytes(content)

    assert any("has lost writes" in text for text in errors(manager_dir))
    manager_dir.journal.with_name("watermark").unlink()
    assert any("not a whole frame" in text for text in errors(manager_dir))
    assert manager_dir.journal.read_bytes() == content


def _cut_node_json(manager_dir: ManagerDir) -> None:
    path = manager_dir.path / "node.json"
    path.write_bytes(path.read_bytes()[:20])


def _of_another_cluster(manager_dir: ManagerDir) -> None:
    path = manager_dir.path / "node.json"
    values = json.loads(path.read_text())
    path.write_text(json.dumps({**values, "cluster_id": "other"}))


def _empty_runtime_json(manager_dir: ManagerDir) -> None:
    (manager_dir.path / "runtime.json").write_text("")


def _no_identity(manager_dir: ManagerDir) -> None:
    (manager_dir.path / "certificates" / FILE_NAME).unlink()


def _another_key(manager_dir: ManagerDir) -> None:
    other = a_state_directory(manager_dir.path.with_name("other"))
    mine = manager_dir.path / "certificates" / FILE_NAME
    mine.write_bytes(
        other.identity.key_pem + manager_dir.identity.certificate_pem + manager_dir.identity.root_pem
    )


def _no_raft(manager_dir: ManagerDir) -> None:
    shutil.rmtree(manager_dir.path / "raft")


def _damaged_snapshot(manager_dir: ManagerDir) -> None:
    path = manager_dir.path / "raft" / "snapshot"
    SnapshotFile(path, manager_dir.keys).write(Snapshot(3, 1, []), [b"state"])
    content = bytearray(path.read_bytes())
    content[-40] ^= 1
    path.write_bytes(content)


def _snapshot_is_missing(manager_dir: ManagerDir) -> None:
    journal = Journal(manager_dir.journal, manager_dir.keys)
    journal.forget_before(4)
    rewrite = journal.begin_rewrite()
    rewrite.write()
    journal.finish_rewrite(rewrite)
    journal.sync()
    journal.close()


def _snapshot_of_something_else(manager_dir: ManagerDir) -> None:
    file = SnapshotFile(manager_dir.path / "raft" / "snapshot", manager_dir.keys)
    file.write(Snapshot(3, 1, []), [b"\xff\xff\xff"])


def _another_ring(manager_dir: ManagerDir) -> None:
    ManagerKeys.create(manager_dir.path / "keys", "one")


def _no_keys(manager_dir: ManagerDir) -> None:
    (manager_dir.path / "keys").unlink()


def _terms_fall(manager_dir: ManagerDir) -> None:
    add_entry(manager_dir, DATA + transaction(a_service("late")), term=4)
    add_entry(manager_dir, DATA + transaction(a_service("later")), term=3)


def _entry_cannot_be_applied(manager_dir: ManagerDir) -> None:
    add_entry(manager_dir, DATA + b"\xff\xff\xff")


@pytest.mark.parametrize(
    ("damage", "said"),
    [
        (_cut_node_json, "node.json is damaged"),
        (_empty_runtime_json, "runtime.json is damaged"),
        (_of_another_cluster, "node.json names another node or swarm"),
        (_no_identity, "missing, although this node is in a swarm"),
        (_another_key, "does not belong to the certificate"),
        (_no_raft, "missing, although this node is a manager"),
        (_damaged_snapshot, "the checksum of part 0 does not match"),
        (_snapshot_is_missing, "begins at entry 4"),
        (_snapshot_of_something_else, "not a snapshot of the store"),
        (_another_ring, "is not among this manager's keys"),
        (_no_keys, "keys: missing"),
        (_terms_fall, "entry 7 has term 3, the one before it 4"),
        (_entry_cannot_be_applied, "entry 6 cannot be applied"),
    ],
)
def test_each_kind_of_damage_is_reported_as_an_error(
    manager_dir: ManagerDir, damage: Callable[[ManagerDir], None], said: str
) -> None:
    damage(manager_dir)

    assert any(said in text for text in errors(manager_dir)), errors(manager_dir)


def test_an_expired_certificate_and_a_wrong_clock_are_errors(manager_dir: ManagerDir) -> None:
    for moment, output in ((timedelta(days=400), "expired"), (-timedelta(days=2), "not valid before")):
        texts = [f.text for f in examine(manager_dir.path, NOW + moment) if f.level == "error"]

        assert len(texts) == 1 and output in texts[0]


def test_an_object_version_above_the_states_index_is_an_error(manager_dir: ManagerDir) -> None:
    task = pb.Task()
    task.CopyFrom(manager_dir.task)
    task.version.index = 1000
    state = pb.StoreSnapshot()
    state.objects.add().task.CopyFrom(task)
    file = SnapshotFile(manager_dir.path / "raft" / "snapshot", manager_dir.keys)
    file.write(Snapshot(5, 1, []), [state.SerializeToString()])

    assert any("has version 1000, but the state is at index 5" in text for text in errors(manager_dir))


def test_a_task_of_a_removed_service_is_a_note_and_not_an_error(manager_dir: ManagerDir) -> None:
    service = pb.Service(id=manager_dir.service.id)
    add_entry(manager_dir, DATA + transaction(service, kind=pb.CHANGE_KIND_DELETE, expected=4))

    assert errors(manager_dir) == []
    assert any(f.level == "note" and "which was removed" in f.text for f in found(manager_dir))
