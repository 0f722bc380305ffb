"""Builders of a stopped manager's state directory."""

import random
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from swarmlet.api import pb
from swarmlet.ca.identity import Identity, new_key_and_csr
from swarmlet.ca.keyring import KeyRing
from swarmlet.ca.root import RootCA
from swarmlet.node.state.directory import Membership, StateDir
from swarmlet.node.state.keys import ManagerKeys
from swarmlet.node.state.keystore import KeyStore
from swarmlet.raft.directory import RaftFiles
from swarmlet.raft.node import bootstrap
from swarmlet.raft.state import DATA
from swarmlet.store.tables import StoredObject, wrap
from tests.builders import a_cluster, a_node, a_service, a_task

NOW = datetime(2026, 5, 1, tzinfo=UTC)
ADDRESS = "10.0.0.1:2377"


@dataclass(frozen=True)
class ManagerDir:
    """The state directory of one of three managers, and the objects stored in it."""

    path: Path
    identity: Identity
    service: pb.Service
    task: pb.Task

    @property
    def journal(self) -> Path:
        return self.path / "raft" / "journal"

    @property
    def keys(self) -> KeyRing:
        return keys_of(self.path)


def keys_of(path: Path) -> KeyRing:
    """Returns the key ring of a state directory, and creates an unlocked one if there is none."""
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    file = path / "keys"
    keys = ManagerKeys.load(file, "one") if file.exists() else ManagerKeys.create(file, "one")
    return keys.ring


def transaction(
    *values: StoredObject, kind: pb.ChangeKind.ValueType = pb.CHANGE_KIND_CREATE, expected: int = 0
) -> bytes:
    made = pb.Transaction(operation_id=f"op{random.random()}")
    made.time.FromDatetime(NOW)
    for value in values:
        made.changes.add(kind=kind, object=wrap(value), expected_version=expected)
    return made.SerializeToString()


def a_state_directory(path: Path, lock: pb.ManagerLock | None = None) -> ManagerDir:
    root = RootCA.create(NOW)
    key, csr = new_key_and_csr()
    pem = root.sign(csr, node_id="one", role=pb.NODE_ROLE_MANAGER, cluster_id="cluster", now=NOW)
    identity = Identity.from_pem(certificate_pem=pem, key_pem=key, root_pem=root.certificate_pem)
    cluster = a_cluster(id="cluster")
    cluster.root_ca.certificate_pem = root.certificate_pem
    cluster.root_ca.private_key_pem = root.private_key_pem
    cluster.join_tokens.worker, cluster.join_tokens.manager = "worker token", "manager token"
    nodes = [a_node(name, id=name, role=pb.NODE_ROLE_MANAGER) for name in ("one", "two", "three")]
    for node in nodes:
        node.manager_status.addr = ADDRESS
    service = a_service("web")
    task = a_task(service, node_id="two")
    state = StateDir(path)
    keystore = KeyStore.create(state, identity, lock)
    keystore.save(identity)
    state.save_membership(Membership("one", "cluster", ADDRESS, (ADDRESS, "10.0.0.2:2377")))
    files = RaftFiles(state.raft, keystore.keys.ring)
    bootstrap(files, pb.RaftMember(node_id="one", address=ADDRESS))
    for index, data in enumerate((transaction(cluster, *nodes), transaction(service), transaction(task)), 3):
        files.journal.add(DATA + data, index, 1)
        files.journal.sync()
    files.journal.close()
    state.close()
    return ManagerDir(path, identity, service, task)


def add_entry(manager_dir: ManagerDir, command: bytes, term: int = 1) -> None:
    files = RaftFiles(manager_dir.path / "raft", manager_dir.keys)
    files.journal.add(command, files.journal[-1][1] + 1, term)
    files.journal.setCurrentTerm(max(term, files.journal.term), None)
    files.journal.sync()
    files.journal.close()
