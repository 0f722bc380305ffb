"""The keys of a manager's files: who can open them, also after a crash at any moment."""

import os
import random
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.ca import unlockkey
from swarmlet.ca.identity import Identity, is_sealed, new_key_and_csr
from swarmlet.ca.keyring import KeyRing, SealBroken, SealingKey
from swarmlet.ca.root import RootCA
from swarmlet.ca.unlockkey import InvalidUnlockKey
from swarmlet.node.state.directory import StateDir
from swarmlet.node.state.keys import Locked, ManagerKeys, is_locked
from swarmlet.node.state.keystore import KeyStore
from tests.unit.node.state_directories import NOW

FIRST, SECOND = (unlockkey.generate(random.Random(seed)) for seed in (1, 2))
ROOT = RootCA.create(NOW)


def an_identity(role: pb.NodeRole.ValueType = pb.NODE_ROLE_MANAGER) -> Identity:
    key, csr = new_key_and_csr()
    pem = ROOT.sign(csr, node_id="one", role=role, cluster_id="cluster", now=NOW)
    return Identity.from_pem(certificate_pem=pem, key_pem=key, root_pem=ROOT.certificate_pem)


MANAGER, WORKER = an_identity(), an_identity(pb.NODE_ROLE_WORKER)


@contextmanager
def a_state(path: Path) -> Iterator[StateDir]:
    state = StateDir(path)
    try:
        yield state
    finally:
        state.close()


@pytest.fixture
def state(tmp_path: Path) -> Iterator[StateDir]:
    with a_state(tmp_path / "state") as state:
        yield state


def a_manager(state: StateDir, unlock_key: bytes = b"", version: int = 0) -> KeyStore:
    keystore = KeyStore.create(state, MANAGER, pb.ManagerLock(unlock_key=unlock_key, cluster_version=version))
    keystore.save(MANAGER)
    state.raft.mkdir()
    return keystore


def needs_unlock_key(state: StateDir) -> bool:
    return is_sealed(state.certificates) and is_locked(state.keys)


def everything_in(directory: Path) -> bytes:
    return b"\n".join(path.read_bytes() for path in directory.rglob("*") if path.is_file())


def the_key_of(identity: Identity) -> bytes:
    """What of the key would be in a file that has it in the clear."""
    return identity.key_pem.splitlines()[1]


# ---- locked and unlocked


def test_without_autolock_no_unlock_key_is_needed(state: StateDir) -> None:
    a_manager(state)

    keystore, identity = KeyStore.open(state, "one")

    assert identity == MANAGER
    assert not keystore.keys.locks
    assert not needs_unlock_key(state)


def test_the_private_key_of_a_manager_is_never_on_disk_in_plaintext(state: StateDir) -> None:
    a_manager(state)

    assert the_key_of(MANAGER) not in everything_in(state.path)


def test_locked_keys_open_with_the_unlock_key_and_with_no_other(state: StateDir) -> None:
    a_manager(state, FIRST)

    assert needs_unlock_key(state)
    with pytest.raises(Locked, match="Please use"):
        KeyStore.open(state, "one")
    with pytest.raises(InvalidUnlockKey):
        KeyStore.open(state, "one", SECOND)
    keystore, identity = KeyStore.open(state, "one", FIRST)
    assert identity == MANAGER
    assert keystore.keys.locks


def test_the_keys_of_a_locked_manager_cannot_be_read_from_the_disk(state: StateDir) -> None:
    keystore = a_manager(state, FIRST)
    secret = keystore.keys.ring.current.key

    content = everything_in(state.path)

    for form in (FIRST, secret):
        assert form not in content
        assert form.hex().encode() not in content
    assert unlockkey.to_text(FIRST).encode() not in content


def test_the_key_file_is_accessible_only_to_its_owner(state: StateDir) -> None:
    a_manager(state).keys.follow(FIRST, 5)

    assert state.keys.stat().st_mode & 0o777 == 0o600


def test_the_keys_of_another_manager_are_refused(state: StateDir) -> None:
    a_manager(state, FIRST)

    with pytest.raises(InvalidUnlockKey):
        ManagerKeys.load(state.keys, "two", unlock_key=FIRST)


@pytest.mark.parametrize("unlock_key", [b"", FIRST], ids=["clear", "sealed"])
def test_a_damaged_key_file_is_distinguished_from_a_wrong_unlock_key(
    state: StateDir, unlock_key: bytes
) -> None:
    a_manager(state, unlock_key)
    whole = state.keys.read_bytes()

    for position in range(0, len(whole), 7):
        damaged = bytearray(whole)
        damaged[position] ^= 0x04
        state.keys.write_bytes(damaged)
        with pytest.raises(FailedPrecondition, match="is damaged"):
            KeyStore.open(state, "one", unlock_key)


def test_a_missing_key_file_is_reported(state: StateDir) -> None:
    a_manager(state)
    state.keys.unlink()

    with pytest.raises(FailedPrecondition, match="is missing"):
        KeyStore.open(state, "one")


def test_no_error_and_no_repr_shows_a_key(state: StateDir) -> None:
    keystore = a_manager(state, FIRST)
    shown = [repr(keystore), repr(keystore.keys), repr(keystore.keys.ring), repr(keystore.keys.ring.current)]
    for unlock_key in (b"", SECOND):
        with pytest.raises(FailedPrecondition) as caught:
            try:
                KeyStore.open(state, "one", unlock_key)
            except InvalidUnlockKey as error:
                raise FailedPrecondition(repr(error)) from None
        shown.append(repr(caught.value))

    text = " ".join(shown)

    for key in (FIRST, SECOND, keystore.keys.ring.current.key):
        assert key.hex() not in text
        assert repr(key) not in text
        assert unlockkey.to_text(key) not in text


# ---- following the cluster


def test_a_new_unlock_key_also_rotates_the_data_encryption_key(state: StateDir) -> None:
    keystore = a_manager(state, FIRST)
    before = keystore.keys.ring.current

    keystore.keys.follow(SECOND, 7)

    assert keystore.keys.ring.current != before
    assert keystore.keys.ring.older == (before,)
    with pytest.raises(InvalidUnlockKey):
        KeyStore.open(state, "one", FIRST)
    reopened, _ = KeyStore.open(state, "one", SECOND)
    assert reopened.keys.ring.older == (before,)


def test_an_unlock_key_from_an_outdated_cluster_version_is_ignored(state: StateDir) -> None:
    keys = a_manager(state, FIRST, version=7).keys

    assert keys.is_followed(b"", 6)
    assert keys.is_followed(SECOND, 7)
    assert keys.is_followed(FIRST, 9)
    assert not keys.is_followed(SECOND, 8)
    assert not keys.is_followed(b"", 8)


def test_the_cluster_version_of_the_unlock_key_survives_a_restart(state: StateDir) -> None:
    a_manager(state, FIRST).keys.follow(SECOND, 7)

    reopened, _ = KeyStore.open(state, "one", SECOND)

    assert reopened.keys.is_followed(FIRST, 7)
    assert not reopened.keys.is_followed(FIRST, 8)


def test_a_full_disk_leaves_the_keys_as_they_were(state: StateDir, monkeypatch: pytest.MonkeyPatch) -> None:
    keystore = a_manager(state, FIRST)
    current = keystore.keys.ring.current

    def fail(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="No space"):
        keystore.keys.follow(SECOND, 7)
    monkeypatch.undo()

    assert keystore.keys.ring.current == current
    assert not keystore.keys.is_followed(SECOND, 7)
    KeyStore.open(state, "one", FIRST)


# ---- becoming a manager, and a worker


def test_a_promoted_worker_adopts_the_clusters_autolock(state: StateDir) -> None:
    keystore = KeyStore.create(state, WORKER)
    keystore.save(WORKER)
    assert KeyStore.open(state, "one")[1] == WORKER

    keystore.save(MANAGER, pb.ManagerLock(unlock_key=FIRST, cluster_version=9))

    assert needs_unlock_key(state)
    assert KeyStore.open(state, "one", FIRST)[1] == MANAGER


@pytest.mark.parametrize("certificate_first", [True, False])
def test_a_demoted_manager_has_no_keys(state: StateDir, certificate_first: bool) -> None:
    keystore = a_manager(state, FIRST)

    steps: list[Callable[[], None]] = [
        lambda: keystore.save(WORKER),
        lambda: keystore.end_manager(keep_aside=False),
    ]
    for step in steps if certificate_first else reversed(steps):
        step()

    assert not state.keys.exists()
    assert KeyStore.open(state, "one")[1] == WORKER


def test_a_raft_directory_that_is_moved_aside_keeps_its_keys(state: StateDir) -> None:
    keystore = a_manager(state, FIRST)
    key = keystore.keys.ring.current

    keystore.end_manager(keep_aside=True)
    keystore.save(WORKER)

    kept = ManagerKeys.load(state.path / "raft.before" / "keys", "one", unlock_key=FIRST)
    assert kept.ring.current == key


def test_leaving_the_swarm_leaves_no_keys(state: StateDir) -> None:
    a_manager(state, FIRST)
    state.keys.with_name("keys.tmp").write_bytes(b"left by a crash")

    state.forget_swarm()

    assert [path.name for path in state.path.iterdir()] == ["lock"]


# ---- crashes


class Crash(BaseException):
    """The power is gone: nothing that runs on errors runs."""


@contextmanager
def crashing_at(number: int) -> Iterator[list[int]]:
    """The process ends before its `number`th step that touches the disk; gives how many there were."""
    steps = [0]

    def guarded(call: Callable[..., Any]) -> Callable[..., Any]:
        def step(*args: Any, **named: Any) -> Any:
            if steps[0] == number:
                raise Crash
            steps[0] += 1
            return call(*args, **named)

        return step

    with pytest.MonkeyPatch.context() as patch:
        for name in ("open", "fsync", "rename", "replace", "unlink", "rmdir", "mkdir"):
            patch.setattr(os, name, guarded(getattr(os, name)))
        yield steps


def sealed_file(state: StateDir) -> Path:
    return state.raft / "sealed"


def reseal(state: StateDir, keystore: KeyStore) -> None:
    """What raft does with its files, and the keystore with its own, after the keys have changed."""
    path = sealed_file(state)
    content = keystore.keys.ring.open(path.read_bytes(), b"")
    aside = path.with_suffix(".tmp")
    aside.write_bytes(keystore.keys.ring.seal(content, b""))
    aside.replace(path)
    keystore.reseal_identity()
    keystore.keys.forget_older()


def opened_with(state: StateDir, *unlock_keys: bytes) -> KeyStore:
    """The keystore, by the one of the unlock keys that opens it."""
    for unlock_key in unlock_keys:
        try:
            keystore, identity = KeyStore.open(state, "one", unlock_key)
        except Locked, InvalidUnlockKey:
            continue
        assert identity == MANAGER
        return keystore
    raise AssertionError("none of the keys opens the keystore")


@pytest.mark.integration
@settings(max_examples=40, deadline=None)
@given(
    crash=st.integers(0, 40),
    before=st.sampled_from([b"", FIRST]),
    after=st.sampled_from([b"", SECOND]),
    again=st.integers(0, 40),
)
def test_after_a_crash_during_a_key_change_the_old_or_the_new_key_opens_the_files(
    tmp_path_factory: pytest.TempPathFactory, crash: int, before: bytes, after: bytes, again: int
) -> None:
    path = tmp_path_factory.mktemp("crash")
    with a_state(path) as state:
        keystore = a_manager(state, before)
        sealed_file(state).write_bytes(keystore.keys.ring.seal(b"journal", b""))

        # Twice: the second time from what the first crash left.
        for moment in (crash, again):
            with crashing_at(moment):
                try:
                    keystore.keys.follow(after, 7)
                    reseal(state, keystore)
                except Crash:
                    pass
            keystore = opened_with(state, before, after)
            assert keystore.keys.ring.open(sealed_file(state).read_bytes(), b"") == b"journal"

        keystore.keys.follow(after, 9)
        reseal(state, keystore)
        assert keystore.keys.ring.older == ()
        assert opened_with(state, after).keys.ring.older == ()
    shutil.rmtree(path)


@pytest.mark.integration
def test_a_crash_at_any_moment_of_a_promotion_leaves_a_worker_or_a_manager(tmp_path: Path) -> None:
    lock = pb.ManagerLock(unlock_key=FIRST, cluster_version=9)
    crashed = 0
    for moment in range(60):
        with a_state(tmp_path / str(moment)) as state:
            keystore = KeyStore.create(state, WORKER)
            keystore.save(WORKER)
            with crashing_at(moment):
                try:
                    keystore.save(MANAGER, lock)
                except Crash:
                    crashed += 1

            if needs_unlock_key(state):
                assert KeyStore.open(state, "one", FIRST)[1] == MANAGER
            else:
                assert KeyStore.open(state, "one")[1] == WORKER
                assert not state.keys.exists()
    assert 5 < crashed < 60


@pytest.mark.integration
def test_a_crash_at_any_moment_of_a_demotion_leaves_a_worker_or_a_manager(tmp_path: Path) -> None:
    crashed = 0
    for moment in range(60):
        with a_state(tmp_path / str(moment)) as state:
            keystore = a_manager(state, FIRST)
            with crashing_at(moment):
                try:
                    keystore.end_manager(keep_aside=True)
                    keystore.save(WORKER)
                except Crash:
                    crashed += 1

            if needs_unlock_key(state):
                assert KeyStore.open(state, "one", FIRST)[1] == MANAGER
            else:
                assert KeyStore.open(state, "one")[1] == WORKER
                assert not state.keys.exists()
    assert 5 < crashed < 60


def test_a_key_ring_opens_data_sealed_by_former_keys_until_they_are_dropped() -> None:
    first, second = SealingKey.generate(), SealingKey.generate()
    ring = KeyRing(first)
    sealed = ring.seal(b"data", b"here")

    ring.renew(second)

    assert ring.open(sealed, b"here") == b"data"
    with pytest.raises(SealBroken):
        ring.open(sealed, b"elsewhere")
    ring.forget_older()
    with pytest.raises(SealBroken):
        ring.open(sealed, b"here")
