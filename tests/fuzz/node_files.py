"""The other files of a node, damaged: its identity, node.json, the keys, and backups that a user gives."""

import hashlib
import random
import shutil
import tempfile
from pathlib import Path

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from swarmlet.api.features import VersionTooOld
from swarmlet.ca.identity import FILE_NAME, Identity
from swarmlet.ca.keyring import SealingKey
from swarmlet.ca.unlockkey import InvalidUnlockKey
from swarmlet.node.backup import file_format
from swarmlet.node.backup.recovery import restored_store
from swarmlet.node.state.directory import Membership, StateDir
from swarmlet.node.state.keys import ManagerKeys
from tests.builders import NOW, a_cluster, a_node, a_service, make_store
from tests.fuzz.mutate import mutate_bytes, mutate_encoded
from tests.fuzz.target import require
from tests.unit.ca.builders import Cluster as Certified

PASSPHRASE = "correct horse"
UNLOCK_KEY = bytes(range(32))
SEALED, PLAIN, SIGNED_ANEW = b"S", b"P", b"H"
_DIGEST_BYTES = 32


class _InDirectory:
    def __init__(self) -> None:
        self._directory = Path(tempfile.mkdtemp(prefix="swarmlet-fuzz-"))

    def close(self) -> None:
        shutil.rmtree(self._directory)

    def mutate(self, data: bytes, rng: random.Random) -> bytes:
        return mutate_bytes(data, rng)


class IdentityFile(_InDirectory):
    about = "a node's key and certificates, damaged"

    def __init__(self) -> None:
        super().__init__()
        certified = Certified()
        self._identities = [certified.manager("m1"), certified.worker("w1")]

    def seeds(self) -> list[bytes]:
        seeds = []
        for identity in self._identities:
            identity.save(self._directory)
            seeds.append((self._directory / FILE_NAME).read_bytes())
        return seeds

    def check(self, data: bytes) -> None:
        (self._directory / FILE_NAME).write_bytes(data)
        try:
            identity = Identity.load(self._directory)
        except FailedPrecondition as refused:
            require("PRIVATE KEY" not in str(refused), "a key in an error")
            return
        require(identity is not None, "a file that is there was not seen")
        assert identity is not None
        known = {(i.node_id, i.role, i.cluster_id, i.certificate_pem, i.root_pem) for i in self._identities}
        got = (
            identity.node_id,
            identity.role,
            identity.cluster_id,
            identity.certificate_pem,
            identity.root_pem,
        )
        require(got in known, "a damaged identity was taken for whole")


class NodeJson(_InDirectory):
    about = "node.json, damaged"

    def __init__(self) -> None:
        super().__init__()
        self._state = StateDir(self._directory / "state")

    def seeds(self) -> list[bytes]:
        self._state.save_membership(Membership("n1", "c1", "10.0.0.1:2377", ("10.0.0.2:2377",)))
        whole = (self._state.path / "node.json").read_bytes()
        return [whole, b"{}", b"[]", b"[" * 50_000, whole.replace(b'"n1"', b"1"), b'{"managers": 5}']

    def check(self, data: bytes) -> None:
        (self._state.path / "node.json").write_bytes(data)
        try:
            membership = self._state.membership()
        except FailedPrecondition:
            return
        assert membership is not None
        texts = [membership.node_id, membership.cluster_id, membership.advertise_addr, *membership.managers]
        require(all(isinstance(text, str) for text in texts), "something else than text in node.json")
        require(membership.node_id and membership.cluster_id, "a node of no swarm")

    def close(self) -> None:
        self._state.close()
        super().close()


class KeysFile(_InDirectory):
    about = "the file with the keys of a manager's state, damaged"

    def __init__(self) -> None:
        super().__init__()
        self._path = self._directory / "keys"

    def seeds(self) -> list[bytes]:
        seeds = []
        for unlock_key in (b"", UNLOCK_KEY):
            ManagerKeys.create(self._path, "n1", pb.ManagerLock(unlock_key=unlock_key))
            seeds.append(self._path.read_bytes())
        bodies = (
            b"{}",
            b"[" * 50_000,
            b'{"cluster_version": 1, "keys": []}',
            b'{"cluster_version": 1, "sealed": 2}',
        )
        return [*seeds, *(_signed(body) for body in bodies)]

    def mutate(self, data: bytes, rng: random.Random) -> bytes:
        # Half of them with the right checksum: what was changed on purpose.
        if rng.random() < 0.5:
            return _signed(mutate_bytes(data.partition(b"\n")[2], rng))
        return mutate_bytes(data, rng)

    def check(self, data: bytes) -> None:
        self._path.write_bytes(data)
        try:
            ring = ManagerKeys.load(self._path, "n1", unlock_key=UNLOCK_KEY).ring
        except InvalidUnlockKey:
            return
        except FailedPrecondition as refused:
            require(len(str(refused)) < 1000, "the file's content in an error")
            return
        require(isinstance(ring.current, SealingKey), "no key to seal with")
        require(self._path.read_bytes() == data, "a damaged file was overwritten")


class BackupFile:
    """The first byte: encrypted or not; with `H` the checksum is put right after the change."""

    about = "backups that a user gives, damaged and made up"

    def __init__(self) -> None:
        self._known: set[bytes] = set()
        # As cheap as can be: what is tried here is not the passphrase.
        self._cost = file_format.SCRYPT_N

    def seeds(self) -> list[bytes]:
        store = make_store(_a_cluster_with_a_key(), a_node("alpha"), a_service())
        state = b"".join(store.snapshot())
        header = pb.BackupHeader(cluster_id="cluster-1", raft_index=store.applied_index, node_id="n")
        file_format.SCRYPT_N = 2
        try:
            files = {
                PLAIN: file_format.encode(header, state, None),
                SEALED: file_format.encode(header, state, PASSPHRASE),
            }
        finally:
            file_format.SCRYPT_N = self._cost
        self._known.update(files.values())
        return [kind + file for kind in (b"", SIGNED_ANEW) for file in files.values()]

    def mutate(self, data: bytes, rng: random.Random) -> bytes:
        if not data.startswith(SIGNED_ANEW):
            return mutate_bytes(data, rng)
        file = data[len(SIGNED_ANEW) :]
        try:
            sealed = file_format.decode(file, "backup")
        except InvalidArgument:
            body = mutate_bytes(file[:-_DIGEST_BYTES], rng)
        else:
            body = self._with_another_header(sealed, rng)
        return SIGNED_ANEW + body + hashlib.sha256(body).digest()

    def check(self, data: bytes) -> None:
        is_made_up = data.startswith(SIGNED_ANEW)
        file = data[len(SIGNED_ANEW) :] if is_made_up else data
        try:
            sealed = file_format.decode(file, "backup")
            require(is_made_up or file in self._known, "a damaged backup was taken for whole")
            state = sealed.open(PASSPHRASE)
            require(len(state) == sealed.header.payload_bytes, "another length than the header says")
            restored_store(sealed.header, state, now=NOW, rng=random.Random(1))
        except InvalidArgument, VersionTooOld:
            return

    def close(self) -> None:
        pass

    def _with_another_header(self, sealed: file_format.Sealed, rng: random.Random) -> bytes:
        encoded = mutate_encoded(sealed.header.SerializeToString(), pb.BackupHeader, rng)
        payload = sealed._payload
        if not sealed.is_encrypted and rng.random() < 0.5:
            payload = mutate_encoded(payload, pb.StoreSnapshot, rng)
            header = pb.BackupHeader()
            header.CopyFrom(sealed.header)
            header.payload_bytes = len(payload)
            encoded = header.SerializeToString()
        return file_format.MAGIC + len(encoded).to_bytes(4, "little") + encoded + payload


def _signed(body: bytes) -> bytes:
    return f"swarmlet-keys-1 {hashlib.sha256(body).hexdigest()}\n".encode() + body


def _a_cluster_with_a_key() -> pb.Cluster:
    cluster = a_cluster(id="cluster-1")
    root = Certified().root
    cluster.root_ca.certificate_pem = root.certificate_pem
    cluster.root_ca.private_key_pem = root.private_key_pem
    return cluster
