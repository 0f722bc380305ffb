"""Disaster recovery: a permanently lost quorum, the loss of all managers, and corrupt state."""

import json
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.api.v1.control_pb2_grpc import ControlStub
from swarmlet.lab import layout, processes
from swarmlet.lab.cluster import Lab
from tests.e2e.labs import Commands, Daemons


@pytest.fixture
def secret(tmp_path: Path) -> Iterator[Path]:
    path = tmp_path / "passphrase"
    path.write_text("correct horse\n")
    yield path


def test_force_new_cluster_keeps_the_survivors_state_tokens_and_tasks(disposable_lab: Commands) -> None:
    lab = disposable_lab
    lab.use_live_manager()
    lab.create("lasting", replicas=3)
    tokens = _tokens(lab, "manager1")
    trusted = _root(lab, "manager1")
    kept = _keep(lab, "manager1")
    here = Lab.load(lab.directory)
    lab.lab("kill", "manager2", "manager3")
    before = _sleepers(here, "manager1")
    assert before

    output = lab.swarmlet("swarm", "init", "--force-new-cluster", node="manager1")

    assert "is now a manager" in output
    lab.host = lab.status()["manager1"]["host"]
    assert before <= _sleepers(here, "manager1")
    assert _tokens(lab, "manager1") == tokens
    lab.until(lambda: _root(lab, "manager1") == trusted, "the same root")
    assert _kept(lab, "manager1") == kept
    assert [row["ManagerStatus"] for row in lab.rows("node", "ls") if row["ManagerStatus"]] == ["Leader"]
    lab.until(lambda: len(lab.tasks("lasting")) == 3, "all replicas on the survivor", timeout=60)
    assert before <= _sleepers(here, "manager1")
    lab.create("written-alone")


@pytest.mark.slow
def test_old_managers_that_come_back_are_workers_of_the_new_cluster(disposable_lab: Commands) -> None:
    lab = disposable_lab
    lab.use_live_manager()
    lab.create("lasting", replicas=1)
    lab.lab("kill", "manager2", "manager3")
    lab.swarmlet("swarm", "init", "--force-new-cluster", node="manager1")
    lab.host = lab.status()["manager1"]["host"]
    lab.create("written-alone")
    # The two of them are a majority of the old group and may agree on something while this one is away.
    lab.lab("kill", "manager1")
    lab.lab("start", "manager2")
    lab.lab("start", "manager3")
    old = layout.load(lab.directory).node("manager2").host
    lab.until(lambda: _has_leader(lab, old), "a leader of the old group")
    lab.swarmlet("service", "create", "-d", "--name", "of-the-past", "none", "sleep", "3600", node="manager2")

    lab.lab("start", "manager1")

    for name in ("manager2", "manager3"):
        lab.until(lambda name=name: not _is_manager(lab, name), f"{name} a worker")  # type: ignore[misc]
        lab.until(lambda name=name: lab.status()[name]["state"] == "Ready", f"{name} ready")  # type: ignore[misc]
    assert lab.leader() == "manager1"
    services = lab.swarmlet("service", "ls", "--format", "{{.Name}}", node="manager1").split()
    assert sorted(services) == ["lasting", "written-alone"]
    # What the old group knew is kept aside, for whoever wants it.
    assert (lab.directory / "manager2" / "state" / "raft.before" / "journal").exists()
    lab.swarmlet("node", "promote", "manager2", node="manager1")
    lab.until(lambda: _is_manager(lab, "manager2"), "manager2 a manager again")
    lab.until(
        lambda: "written-alone" in lab.swarmlet("service", "ls", node="manager2"), "the state on manager2"
    )


@pytest.mark.slow
@pytest.mark.parametrize("other_is", ["lost", "well"])
def test_a_new_manager_joins_a_forced_single_manager_cluster(daemons: Daemons, other_is: str) -> None:
    first = daemons.ready("manager1")
    first.swarmlet("swarm", "init")
    second, third = daemons.ready("manager2"), daemons.ready("manager3")
    address = daemons.nodes["manager1"].cluster_address
    token = first.swarmlet("swarm", "join-token", "-q", "manager").strip()
    second.swarmlet("swarm", "join", "--token", token, address)
    if other_is == "lost":
        daemons.kill("manager2")

    first.swarmlet("swarm", "init", "--force-new-cluster")

    if other_is == "well":
        first.until(
            lambda: "Is Manager: false" in second.swarmlet("system", "info"), "the other one a worker"
        )
    third.swarmlet("swarm", "join", "--token", token, address)

    first.until(
        lambda: (
            sorted(row["ManagerStatus"] for row in first.rows("node", "ls")) == ["", "Leader", "Reachable"]
        ),
        "two managers and the one that is gone",
    )
    first.create("agreed")
    first.until(lambda: "agreed" in third.swarmlet("service", "ls"), "it on the new manager")


def test_force_new_cluster_is_accepted_only_on_a_manager(daemons: Daemons) -> None:
    outside = daemons.ready("manager1")

    output = outside.swarmlet("swarm", "init", "--force-new-cluster", fails=True)

    assert "not a swarm manager" in output or "not part of" in output


def test_a_backup_taken_under_load_restores_all_and_old_managers_become_workers(
    disposable_lab: Commands, secret: Path, tmp_path: Path
) -> None:
    lab = disposable_lab
    lab.use_live_manager()
    lab.create("lasting", replicas=3)
    tokens, trusted = _tokens(lab, "manager1"), _root(lab, "manager1")
    file = tmp_path / "swarm.backup"
    with _writing(lab) as written:
        # From a manager that does not lead: it has to catch up with what is acknowledged.
        follower = next(name for name in lab.status() if name != lab.leader())
        lab.until(lambda: len(written) >= 3, "some writes")
        acknowledged = list(written)
        lab.swarmlet("system", "backup", "--passphrase-file", str(secret), str(file), node=follower)
    assert file.stat().st_mode & 0o777 == 0o600
    lab.lab("kill", "manager1", "manager2", "manager3")
    shutil.rmtree(lab.directory / "manager1" / "state")
    lab.lab("start", "manager1")

    lab.swarmlet("system", "restore", "--passphrase-file", str(secret), str(file), node="manager1")

    names = lab.swarmlet("service", "ls", "--format", "{{.Name}}", node="manager1").split()
    assert {"lasting", *acknowledged} <= set(names)
    assert _tokens(lab, "manager1") == tokens
    # As its agent says, which comes to its manager when that answers already.
    lab.until(lambda: _root(lab, "manager1") == trusted, "the same root")
    lab.until(
        lambda: (
            sorted(row["Status"] for row in lab.rows("node", "ls", node="manager1"))
            == ["Down"] * 3 + ["Ready"]
        ),
        "the former nodes down",
    )
    lab.host = layout.load(lab.directory).node("manager1").host
    lab.until(lambda: len(lab.tasks("lasting")) == 3, "its tasks here", timeout=60)
    # A majority of the old group, which knows where the restored one is, but not what it is.
    lab.lab("start", "manager2")
    lab.lab("start", "manager3")
    for name in ("manager2", "manager3"):
        lab.until(lambda name=name: not _is_manager(lab, name), f"{name} no manager", timeout=90)  # type: ignore[misc]
    lab.until(
        lambda: sorted(row["Status"] for row in lab.rows("node", "ls")) == ["Down"] + ["Ready"] * 3,
        "the others workers of the restored swarm",
        timeout=90,
    )


def test_restoring_a_damaged_or_foreign_backup_leaves_the_node_unchanged(
    daemons: Daemons, secret: Path, tmp_path: Path
) -> None:
    node = daemons.ready("manager1")
    node.swarmlet("swarm", "init")
    file, damaged, wrong = tmp_path / "backup", tmp_path / "damaged", tmp_path / "wrong"
    assert "--insecure" in node.swarmlet("system", "backup", str(file), fails=True)
    node.swarmlet("system", "backup", "--passphrase-file", str(secret), str(file))
    assert "--force" in node.swarmlet("system", "backup", "--insecure", str(file), fails=True)
    node.swarmlet("swarm", "leave", "--force")
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 1
    damaged.write_bytes(content)
    wrong.write_text("battery staple")

    output = node.swarmlet("system", "restore", "--passphrase-file", str(secret), str(damaged), fails=True)
    assert "checksum" in output
    damaged.write_bytes(file.read_bytes()[:-100])
    output = node.swarmlet("system", "restore", "--passphrase-file", str(secret), str(damaged), fails=True)
    assert "truncated" in output or "whole" in output or "checksum" in output, output
    output = node.swarmlet("system", "restore", "--passphrase-file", str(wrong), str(file), fails=True)
    assert "wrong passphrase" in output
    assert "Swarm: inactive" in node.swarmlet("system", "info")
    left = {path.name for path in daemons.nodes["manager1"].state_dir.iterdir()}
    assert left == {"lock", "version.json"}
    node.swarmlet("system", "restore", "--passphrase-file", str(secret), str(file))
    output = node.swarmlet("system", "restore", "--passphrase-file", str(secret), str(file), fails=True)
    assert "already part of a swarm" in output


def test_a_backup_can_be_written_to_and_restored_from_a_pipe(daemons: Daemons) -> None:
    node = daemons.ready("manager1")
    node.swarmlet("swarm", "init")
    node.swarmlet("config", "create", "kept", "-", stdin="text")
    swarmlet = [sys.executable, "-m", "swarmlet", "-H", node.host]
    environment = {**os.environ, "SWARMLET_BACKUP_PASSPHRASE": "correct horse"}

    saved = subprocess.check_output([*swarmlet, "system", "backup", "-"], env=environment)
    node.swarmlet("swarm", "leave", "--force")
    subprocess.run([*swarmlet, "system", "restore", "-"], input=saved, env=environment, check=True)

    assert "kept" in node.swarmlet("config", "ls")


def test_hosts_of_a_restored_swarm_get_their_labels_back_once(daemons: Daemons, tmp_path: Path) -> None:
    manager, worker = daemons.ready("manager1"), daemons.ready("manager2")
    manager.swarmlet("swarm", "init")
    token = manager.swarmlet("swarm", "join-token", "-q", "worker").strip()
    join = ("swarm", "join", "--token", token, daemons.nodes["manager1"].cluster_address)
    worker.swarmlet(*join)
    for name in ("manager1", "manager2"):
        manager.swarmlet("node", "update", "--label-add", f"db={name}", name)
    manager.swarmlet("system", "backup", "--insecure", str(tmp_path / "backup"))

    def id_and_labels(node: Commands) -> tuple[str, dict[str, str]]:
        node_id = node.swarmlet("system", "info", "--format", "{{.Swarm.NodeID}}").strip()
        return node_id, json.loads(manager.swarmlet("node", "inspect", node_id))[0]["Spec"]["Labels"]

    worker.swarmlet("swarm", "leave")
    manager.swarmlet("swarm", "leave", "--force")
    manager.swarmlet("system", "restore", str(tmp_path / "backup"))
    worker.swarmlet(*join)

    assert id_and_labels(manager)[1] == {"db": "manager1"}
    node_id, labels = id_and_labels(worker)
    assert labels == {"db": "manager2"}
    assert node_id in manager.swarmlet("node", "rm", "--force", "manager2", fails=True)
    worker.swarmlet("swarm", "leave")
    advice = worker.swarmlet(*join, errors=True)
    new_id, labels = id_and_labels(worker)
    assert labels == {}
    assert f"node update --label-add db=manager2 {new_id}" in advice and f"node rm {node_id}" in advice


def test_check_finds_a_flipped_bit_and_repairs_nothing(daemons: Daemons, tmp_path: Path) -> None:
    node = daemons.ready("manager1")
    node.swarmlet("swarm", "init")
    node.create("lasting")
    state = daemons.nodes["manager1"].state_dir
    assert "stop it first" in node.swarmlet("system", "check", "--state-dir", str(state), fails=True)
    daemons.kill("manager1")
    assert "error" not in node.swarmlet("system", "check", "--state-dir", str(state))
    shutil.copytree(state, tmp_path / "copy")
    journal = tmp_path / "copy" / "raft" / "journal"
    content = bytearray(journal.read_bytes())
    content[len(content.rstrip(b"\0")) // 3] ^= 0x10
    journal.write_bytes(content)

    output = node.swarmlet("system", "check", "--state-dir", str(tmp_path / "copy"), fails=True)

    assert "error: journal" in output
    assert journal.read_bytes() == content


def _tokens(lab: Commands, node: str) -> list[str]:
    return [
        lab.swarmlet("swarm", "join-token", "-q", role, node=node).strip() for role in ("worker", "manager")
    ]


def _root(lab: Commands, node: str) -> str:
    return lab.swarmlet("node", "inspect", "self", "--format", "{{json .Description.TLSInfo}}", node=node)


def _keep(lab: Commands, node: str) -> list[tuple[str, str]]:
    """Puts a secret and a config into the swarm, and says what it has then."""
    control = ControlStub(lab.channel(node))
    control.CreateSecret(pb.CreateSecretRequest(spec=pb.SecretSpec(name="password", data=b"hidden")))
    control.CreateConfig(pb.CreateConfigRequest(spec=pb.ConfigSpec(name="settings", data=b"shown")))
    return _kept(lab, node)


def _kept(lab: Commands, node: str) -> list[tuple[str, str]]:
    control = ControlStub(lab.channel(node))
    secret = control.GetSecret(pb.GetSecretRequest(reference="password"), timeout=20).secret
    config = control.GetConfig(pb.GetConfigRequest(reference="settings"), timeout=20).config
    assert config.spec.data == b"shown"
    return [(secret.id, secret.spec.name), (config.id, config.spec.name)]


def _is_manager(lab: Commands, name: str) -> bool:
    info = json.loads(lab.swarmlet("system", "info", "--format", "json", node=name))
    return bool(info["Swarm"]["ControlAvailable"])


def _has_leader(lab: Commands, host: str) -> bool:
    info = json.loads(lab.swarmlet("--host", host, "system", "info", "--format", "json"))
    return bool(info["Swarm"]["Leader"])


@contextmanager
def _writing(lab: Commands) -> Iterator[list[str]]:
    """Somebody creates services all the time; the names of those that were acknowledged."""
    written: list[str] = []
    is_over = threading.Event()

    def write() -> None:
        while not is_over.is_set():
            name = f"load{len(written)}"
            lab.swarmlet("service", "create", "-d", "--replicas", "0", "--name", name, "none", "true")
            written.append(name)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        yield written
    finally:
        is_over.set()
        writer.join()


def _sleepers(here: Lab, name: str) -> frozenset[int]:
    """Pids of the node's task processes: they run the `sleep` of the test."""
    found = set()
    for pid in here.pids(name) - here.daemon_pids(name):
        if processes.state(pid):
            words = Path("/proc", str(pid), "cmdline").read_bytes().split(b"\0")
            if b"sleep" in words[0]:
                found.add(pid)
    return frozenset(found)
