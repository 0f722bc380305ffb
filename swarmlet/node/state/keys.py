"""The keys of a manager's files, and the file that keeps them.

One ring of keys seals what a manager has on disk: its journal, its snapshot and the
private key of its certificate. The ring is in the file `keys` of the state directory:
in the clear, or, while managers of the swarm are to lock themselves, sealed with the
swarm's unlock key. Changing the unlock key therefore replaces one file.

Used by the daemon at its start, by `state.keystore` while the manager runs, and offline by
`system check`. Blocking, all of it short. Neither a key nor an unlock key is ever in
an error, a log or a repr.
"""

import base64
import hashlib
import json
from pathlib import Path
from typing import Any

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.ca import unlockkey
from swarmlet.ca.keyring import KeyRing, SealBroken, SealingKey
from swarmlet.control.serving.not_manager import LOCKED
from swarmlet.util.files import replace_file

_MAGIC = "swarmlet-keys-1"
_OLD_KEY_ADVICE = "A manager that was away while the key was rotated needs the old key once more"


class Locked(FailedPrecondition):
    """The keys are sealed, and no unlock key was given. The message is for the user."""

    def __init__(self) -> None:
        super().__init__(LOCKED)


class Damaged(FailedPrecondition):
    """The file is missing or damaged."""

    def __init__(self, path: Path, what: str) -> None:
        super().__init__(
            f"{path} {what}; without it this manager's state cannot be opened: restore the file from a "
            "copy, or remove the state directory and let this node join again"
        )


class ManagerKeys:
    """The key ring of one manager, and the file that it is saved in. Not thread-safe.

    Changes of the file are durable on return. A crash leaves the old or the new content, and the ring in
    memory has every key that either may have.
    """

    def __init__(
        self, path: Path, node_id: str, ring: KeyRing, *, unlock_key: bytes, cluster_version: int
    ) -> None:
        """Wraps a ring without touching its file. Callers use `create` or `load`."""
        self._path = path
        self._node_id = node_id
        self.ring = ring
        self._unlock_key = unlock_key
        self._cluster_version = cluster_version

    @classmethod
    def create(cls, path: Path, node_id: str, lock: pb.ManagerLock | None = None) -> ManagerKeys:
        """Generates and saves a ring with one key, replacing any existing file. Raises FailedPrecondition."""
        lock = lock or pb.ManagerLock()
        version = lock.cluster_version
        ring = KeyRing(SealingKey.generate())
        keys = cls(path, node_id, ring, unlock_key=lock.unlock_key, cluster_version=version)
        try:
            keys._write(lock.unlock_key, version, [ring.current])
        except OSError as error:
            raise FailedPrecondition(
                f"cannot save this manager's keys in {path}: {error.strerror or error}"
            ) from error
        return keys

    @classmethod
    def load(cls, path: Path, node_id: str, *, unlock_key: bytes = b"") -> ManagerKeys:
        """The saved ring. Ignores an unlock key that is not needed.

        Raises Locked, InvalidUnlockKey or Damaged.
        """
        values = _read(path)
        try:
            version = int(values["cluster_version"])
            if "sealed" not in values:
                return cls(
                    path, node_id, _parse_ring(values["keys"]), unlock_key=b"", cluster_version=version
                )
            if not unlock_key:
                raise Locked
            sealed = base64.b64decode(values["sealed"])
            opened = unlockkey.sealing_key(unlock_key).open(sealed, _context(node_id, version))
            ring = _parse_ring(json.loads(opened))
        except SealBroken:
            raise unlockkey.InvalidUnlockKey(_OLD_KEY_ADVICE) from None
        except KeyError, TypeError, ValueError, AttributeError:
            raise Damaged(path, "is damaged") from None
        return cls(path, node_id, ring, unlock_key=unlock_key, cluster_version=version)

    @property
    def locks(self) -> bool:
        """Whether the keys are sealed, so that a restarted manager needs the unlock key."""
        return bool(self._unlock_key)

    def has_unlock_key(self, unlock_key: bytes) -> bool:
        """Whether the file is sealed with this unlock key; for an empty one, whether it is unsealed."""
        return unlock_key == self._unlock_key

    def is_followed(self, unlock_key: bytes, cluster_version: int) -> bool:
        """Whether the keys already match this unlock key of a cluster of this version.

        Versions older than the last one followed are ignored: a manager that starts again sees old
        states on its way to the present one.
        """
        return self.has_unlock_key(unlock_key) or cluster_version <= self._cluster_version

    def follow(self, unlock_key: bytes, cluster_version: int) -> None:
        """Seals the file with another unlock key, or with none, and adds a new key as the current one.

        One replacement of the file does both. Afterwards the users of the ring reseal what older keys
        have sealed, and then call `forget_older`. Raises OSError; the ring is then unchanged.
        """
        fresh = SealingKey.generate()
        self._write(unlock_key, cluster_version, [fresh, self.ring.current, *self.ring.older])
        self.ring.renew(fresh)

    def forget_older(self) -> None:
        """Removes all but the current key. Raises OSError; no key is removed then."""
        self._write(self._unlock_key, self._cluster_version, [self.ring.current])
        self.ring.forget_older()

    def _write(self, unlock_key: bytes, version: int, keys: list[SealingKey]) -> None:
        """Replaces the key file with `keys`, sealed with the unlock key if there is one."""
        entries = [{"id": key.id.hex(), "key": key.key.hex()} for key in keys]
        values: dict[str, Any] = {"cluster_version": version}
        if unlock_key:
            sealed = unlockkey.sealing_key(unlock_key).seal(
                json.dumps(entries).encode(), _context(self._node_id, version)
            )
            values["sealed"] = base64.b64encode(sealed).decode()
        else:
            values["keys"] = entries
        body = json.dumps(values).encode()
        first = f"{_MAGIC} {hashlib.sha256(body).hexdigest()}\n".encode()
        replace_file(self._path, [first, body])
        self._unlock_key, self._cluster_version = unlock_key, version


def is_locked(path: Path) -> bool:
    """Whether the file can only be read with an unlock key. Raises Damaged."""
    return "sealed" in _read(path)


def _read(path: Path) -> dict[str, Any]:
    """Returns the JSON content of the key file, after verifying its checksum. Raises Damaged."""
    try:
        first, _, body = path.read_bytes().partition(b"\n")
        if first.decode() != f"{_MAGIC} {hashlib.sha256(body).hexdigest()}":
            raise ValueError("checksum")
        values = json.loads(body)
        if not isinstance(values, dict):
            raise Damaged(path, "is damaged")
        return values
    except FileNotFoundError:
        raise Damaged(path, "is missing") from None
    except OSError as error:
        raise Damaged(path, f"cannot be read: {error.strerror}") from None
    except ValueError, RecursionError:
        raise Damaged(path, "is damaged") from None


def _parse_ring(entries: list[dict[str, str]]) -> KeyRing:
    current, *older = (
        SealingKey(bytes.fromhex(entry["id"]), bytes.fromhex(entry["key"])) for entry in entries
    )
    return KeyRing(current, *older)


def _context(node_id: str, version: int) -> bytes:
    """Returns the associated data that binds sealed keys to a node and a cluster version."""
    return f"swarmlet keys of {node_id} at {version}".encode()
