"""A log of deltas that are broadcast to all nodes; each message is built and serialized once.

Used for the endpoint table and the nodes' addresses. The results are parts of a ManagerMessage: in protobuf,
serialised parts that are joined are one message.
"""

import hashlib
from collections import deque
from collections.abc import Callable, Hashable, Iterable

from swarmlet.api import pb

_DIGEST_BYTES = 32

CHANGES_MAX = 10_000
"""How many changes the log keeps. A node that has missed more is sent the full state."""


def part(assignments: pb.Assignments) -> bytes:
    """Serialises the assignments as a ManagerMessage, which can be concatenated with others."""
    return pb.ManagerMessage(assignments=assignments).SerializeToString()


class BroadcastLog:
    """Records which keys have changed at which revision, and a digest of the full state that nodes are sent.

    The digest does not depend on the order of changes: managers with the same state have the same digest.
    """

    def __init__(
        self, send: Callable[[str, int], bytes], send_digest: Callable[[bytes], pb.Assignments]
    ) -> None:
        """`send(key, revision)` returns the key's delta since `revision`; for 0, its full value."""
        self._notify = send
        self._send_digest = send_digest
        self._digest = 0
        self._changes: deque[tuple[int, str]] = deque()
        self._complete_since = 0
        self._made: dict[Hashable, bytes] = {}
        """Messages made since the latest change."""

    def note(self, revision: int, key: str, *, gone: Iterable[bytes], new: Iterable[bytes]) -> None:
        """Records that `key` has changed at `revision`, and updates the digest of the full state.

        `gone` and `new` are the serialised values that were removed and added. Revisions never fall.
        """
        change = sum(map(_number, new)) - sum(map(_number, gone))
        self._digest = (self._digest + change) % (1 << 8 * _DIGEST_BYTES)
        self._changes.append((revision, key))
        if len(self._changes) > CHANGES_MAX:
            self._complete_since, _ = self._changes.popleft()
        self._made.clear()

    def everything(self, sent: Callable[[], Iterable[bytes]]) -> bytes:
        """Returns the full serialised state, built by `sent`, with its digest; cached until a change."""
        return self._once("everything", lambda: [*sent(), self._digest_part()])

    def kept_by(self, digest: bytes, keep: Callable[[], pb.Assignments]) -> bytes | None:
        """Returns the serialised message, built by `keep`, that tells a node to keep the state it has.

        Returns None if `digest`, the node's hash of that state, is stale: it must then be sent everything.
        """
        if digest != self._digest_bytes():
            return None
        return self._once("kept", lambda: [part(keep()), self._digest_part()])

    def since(self, revision: int) -> bytes | None:
        """Returns the changes since `revision`; None when that is too long ago to be known."""
        if revision < self._complete_since:
            return None
        if not self._changes or self._changes[-1][0] <= revision:
            # Do not cache this result: revisions also rise without a change that would clear the cache.
            return b""
        return self._once(revision, lambda: self._deltas(revision))

    def _deltas(self, revision: int) -> list[bytes]:
        """Returns the delta of each key changed after `revision`, and a part for the digest."""
        keys: dict[str, None] = {}
        for changed, key in reversed(self._changes):
            if changed <= revision:
                break
            keys[key] = None
        return [*(self._notify(key, revision) for key in reversed(keys)), self._digest_part()]

    def _once(self, key: Hashable, make: Callable[[], Iterable[bytes]]) -> bytes:
        """Returns the joined result of `make`, cached under `key` until the next change."""
        message = self._made.get(key)
        if message is None:
            message = self._made[key] = b"".join(make())
        return message

    def _digest_bytes(self) -> bytes:
        """Returns the digest of the full broadcast state as big-endian bytes."""
        return self._digest.to_bytes(_DIGEST_BYTES, "big")

    def _digest_part(self) -> bytes:
        """Returns a serialised ManagerMessage that carries the digest of the full broadcast state."""
        return part(self._send_digest(self._digest_bytes()))


def _number(data: bytes) -> int:
    """Returns the hash of `data` as an integer."""
    return int.from_bytes(hashlib.blake2b(data, digest_size=_DIGEST_BYTES).digest(), "big")
