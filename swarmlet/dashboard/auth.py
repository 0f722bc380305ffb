"""Authentication: by a one-time link, an access token, or another manager's handoff token.

There are no passwords, and no initial account that the first visitor could claim. A link's session
lives in this process, and ends when the swarm's root is rotated: whoever could make a link could also read
the root's key, and sign handoff tokens with it. A token is looked up for each request, on any manager, so
that removing it logs its user out at once.

"Cookie" here means the credential in it, which `cookies` encrypts.
"""

import hashlib
import secrets
import time
from dataclasses import dataclass, field
from typing import Final

from swarmlet.api import pb
from swarmlet.api.errors import NotFound, SwarmletError, Unauthenticated
from swarmlet.control.interface import CallOptions
from swarmlet.control.serving.frontend import Node
from swarmlet.dashboard import handoff_tokens
from swarmlet.dashboard.handoff_tokens import GetKey, HandoffToken

LINK_SECONDS: Final = 300
SESSION_SECONDS: Final = 12 * 3600
LINKS_MAX: Final = 100
"""The maximum number of stored links and sessions; the oldest are dropped first."""
SECRET_LENGTH_MAX: Final = 256
REFUSED: Final = (
    "This link or token does not let you in: a link works once and for five minutes, and a token until it "
    'expires or is removed. Run "swarmlet dashboard" on a manager for a new link.'
)


class LookupFailed(Unauthenticated):
    """This node cannot tell whether a token is valid, as after its demotion. A manager may accept it."""


@dataclass(frozen=True)
class _Entry:
    access: pb.AccessToken
    ends: float
    key: bytes = field(repr=False)
    """The managers' shared key when the entry was made."""
    token: bytes = b""
    """The digest of the access token that the session depends on."""


class Authenticator:
    def __init__(self, node: Node, shared_key: GetKey = bytes) -> None:
        """Starts without sessions. `shared_key` returns the managers' key for signing handoff tokens."""
        self._node = node
        self._shared_key = shared_key
        self._revoked: dict[str, float] = {}
        """Logged-out sessions and used handoff tokens, each with the time until which it is refused."""
        self._links: dict[bytes, _Entry] = {}
        self._sessions: dict[bytes, _Entry] = {}

    def link(self, access: pb.AccessToken) -> str:
        """Creates the secret of a one-time login link with these permissions."""
        return _issue_secret(self._links, access, LINK_SECONDS, self._shared_key())

    async def enter(self, secret: str) -> str:
        """Logs in with a link's secret, an access token or a handoff token, and returns the cookie.

        Raises Unauthenticated.
        """
        handoff = handoff_tokens.read(secret, self._shared_key())
        if handoff is not None:
            return await self._accept_handoff(handoff)
        if not 0 < len(secret) <= SECRET_LENGTH_MAX:
            raise Unauthenticated(REFUSED)
        entry = self._links.pop(_digest(secret), None)
        if entry is not None and not self._has_ended(entry):
            return _issue_secret(self._sessions, entry.access, SESSION_SECONDS, entry.key)
        if entry is None and await self._find_access_token(_digest(secret)) is not None:
            self._revoked.pop(_digest(secret).hex(), None)
            return secret
        raise Unauthenticated(REFUSED)

    async def leave(self, cookie: str) -> None:
        """Logs out: ends the cookie's session, and revokes its handoff tokens at this manager."""
        if await self.authenticate(cookie) is None:
            # Only valid cookies take up memory.
            return
        self._sessions.pop(_digest(cookie), None)
        self._revoke(_digest(cookie).hex(), time.time() + handoff_tokens.PASS_SECONDS)

    async def pass_on(self, cookie: str) -> str:
        """Returns a handoff token that logs the cookie's user in at other managers; empty if impossible."""
        access, key, digest = await self.authenticate(cookie), self._shared_key(), _digest(cookie)
        if access is None or not key:
            return ""
        entry = self._sessions.get(digest)
        seconds = SESSION_SECONDS if entry is None else entry.ends - time.monotonic()
        token = digest if entry is None else entry.token
        handoff = HandoffToken(
            name=access.name,
            role=access.role,
            shell=access.shell,
            session_ends=time.time() + seconds,
            session=(token or digest).hex(),
            is_token=bool(token),
        )
        return handoff_tokens.write(handoff, key)

    async def _accept_handoff(self, handoff: HandoffToken) -> str:
        """Continues another manager's session here, with the same expiry."""
        if handoff.number in self._revoked or handoff.session in self._revoked:
            raise Unauthenticated(REFUSED)
        self._revoke(handoff.number, handoff.ends)
        token = bytes.fromhex(handoff.session) if handoff.is_token else b""
        if token and await self._find_access_token(token) is None:
            raise Unauthenticated(REFUSED)
        access = pb.AccessToken(name=handoff.name, role=handoff.role, shell=handoff.shell)
        return _issue_secret(
            self._sessions, access, handoff.session_ends - time.time(), self._shared_key(), token
        )

    def _revoke(self, identifier: str, until: float) -> None:
        """Marks a session or handoff token as revoked until that time, and drops expired marks."""
        now = time.time()
        self._revoked = {revoked_id: ends for revoked_id, ends in self._revoked.items() if ends > now} | {
            identifier: until
        }

    async def authenticate(self, cookie: str) -> pb.AccessToken | None:
        """The permissions of the cookie's user; None if the cookie is not, or no longer, valid."""
        if not 0 < len(cookie) <= SECRET_LENGTH_MAX:
            return None
        entry = self._sessions.get(_digest(cookie))
        if entry is None:
            return await self._find_access_token(_digest(cookie))
        if self._has_ended(entry):
            return None
        return await self._find_access_token(entry.token) if entry.token else entry.access

    def _has_ended(self, entry: _Entry) -> bool:
        """Whether the entry has expired, or comes from a link that was made under another root."""
        # A node without the key is no manager, so a login permits nothing there.
        is_rotated = self._shared_key() not in (entry.key, b"")
        return entry.ends <= time.monotonic() or (is_rotated and not entry.token)

    async def _find_access_token(self, digest: bytes) -> pb.AccessToken | None:
        """Looks up an access token by its digest; None if unknown. Raises LookupFailed."""
        # Also when there is no majority: that is when the pages are needed.
        control = self._node.control(CallOptions(may_be_stale=True))
        try:
            return (await control.get_access_token(pb.GetAccessTokenRequest(digest=digest))).token
        except NotFound:
            return None
        except SwarmletError as error:
            raise LookupFailed(f"This node cannot look up access tokens: {error.message}") from error


def _digest(secret: str) -> bytes:
    return hashlib.sha256(secret.encode(errors="replace")).digest()


def _issue_secret(
    entries: dict[bytes, _Entry], access: pb.AccessToken, seconds: float, key: bytes, token: bytes = b""
) -> str:
    """Stores a link or session under a new secret, which it returns. Evicts expired and excess entries."""
    now = time.monotonic()
    for stale_key in [stale_key for stale_key, entry in entries.items() if entry.ends <= now]:
        del entries[stale_key]
    while len(entries) >= LINKS_MAX:
        del entries[next(iter(entries))]
    secret = secrets.token_urlsafe(32)
    entries[_digest(secret)] = _Entry(access, now + seconds, key, token)
    return secret
