"""The node's secret files: its identity and, on managers, the keys of the manager's files.

Ensures that a manager's private key is on disk only sealed with the manager's keys; a worker has no
such keys. The daemon opens one keystore when the node starts in its swarm; renewed identities are
saved here.

The keystore's calls block, and may come from several threads. Every step is durable on return, and
after a crash at any moment `open` still works.
"""

import threading

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.ca.identity import FILE_NAME, Identity, is_sealed
from swarmlet.node.state.directory import StateDir
from swarmlet.node.state.keys import ManagerKeys

log = structlog.get_logger(__name__)


class KeyStore:
    """The secret files of one node in one swarm."""

    def __init__(self, state: StateDir, keys: ManagerKeys | None = None) -> None:
        """Wraps keys that are already loaded. Callers use `create` or `open`."""
        self._state = state
        self._keys = keys
        self._changing = threading.Lock()

    @classmethod
    def create(cls, state: StateDir, identity: Identity, lock: pb.ManagerLock | None = None) -> KeyStore:
        """Returns the key store of a node that joins a swarm; a manager gets new keys.

        Raises FailedPrecondition. Does not save the identity yet.
        """
        if identity.role != pb.NODE_ROLE_MANAGER:
            return cls(state)
        return cls(state, ManagerKeys.create(state.keys, identity.node_id, lock))

    @classmethod
    def open(cls, state: StateDir, node_id: str, unlock_key: bytes = b"") -> tuple[KeyStore, Identity]:
        """Opens the files that the node has saved.

        Raises Locked when an unlock key is needed, InvalidUnlockKey for a wrong one, and
        FailedPrecondition when files are missing or damaged.
        """
        keys = None
        if is_sealed(state.certificates):
            keys = ManagerKeys.load(state.keys, node_id, unlock_key=unlock_key)
        identity = Identity.load(state.certificates, keys.ring if keys is not None else None)
        if identity is None:
            raise FailedPrecondition(
                f"{state.certificates} has no identity although this node is in a swarm; "
                "restore it from a backup, or remove the state directory and join again"
            )
        if keys is None and identity.role == pb.NODE_ROLE_MANAGER:
            raise FailedPrecondition(
                f"{state.certificates / FILE_NAME} is a manager's, and its private key is not sealed; "
                "remove the state directory and let this node join again"
            )
        keystore = cls(state, keys)
        if keys is None and state.keys.exists():
            # A crash came while the node became a worker, or before it was a manager.
            keystore._forget_manager()
        return keystore, identity

    @property
    def keys(self) -> ManagerKeys:
        """The manager's keys. Raises AssertionError on a worker."""
        assert self._keys is not None, "only a manager has keys"
        return self._keys

    def save(self, identity: Identity, lock: pb.ManagerLock | None = None) -> None:
        """Saves the node's present identity; a new manager gets its keys first.

        `lock` says whether the swarm's managers are locked, and with which key. Raises
        FailedPrecondition.
        """
        with self._changing:
            if identity.role != pb.NODE_ROLE_MANAGER:
                identity.save(self._state.certificates)
                if not self._state.raft.exists():
                    self._forget_keys()
                return
            if self._keys is None:
                self._keys = ManagerKeys.create(self._state.keys, identity.node_id, lock)
            identity.save(self._state.certificates, self._keys.ring)

    def reseal_identity(self) -> None:
        """Seals the private key with the current one of the keys. Raises FailedPrecondition."""
        with self._changing:
            if self._keys is None:
                return
            identity = Identity.load(self._state.certificates, self._keys.ring)
            if identity is not None and identity.role == pb.NODE_ROLE_MANAGER:
                identity.save(self._state.certificates, self._keys.ring)

    def end_manager(self, *, keep_aside: bool) -> None:
        """Removes the manager's state, and its keys unless the identity still needs them.

        For `keep_aside` see StateDir.forget_raft. A node that is not yet certified as a worker keeps
        its keys until a worker's identity is saved.
        """
        with self._changing:
            self._state.forget_raft(keep_aside=keep_aside)
            if not is_sealed(self._state.certificates):
                self._forget_keys()

    def _forget_keys(self) -> None:
        if self._keys is not None:
            self._state.forget_keys()
            self._keys = None

    def _forget_manager(self) -> None:
        """Removes the keys that remain from a former manager role, and moves its Raft files aside."""
        log.info("removing a manager's keys: this node is not a manager")
        if self._state.raft.exists():
            # Whether the group that it belonged to was replaced is not known any more.
            self._state.forget_raft(keep_aside=True)
        self._state.forget_keys()
