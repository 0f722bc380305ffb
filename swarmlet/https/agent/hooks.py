"""Forwards to the leader the hook calls that the router receives at the host names of routes."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final

from swarmlet.api import pb
from swarmlet.api.errors import NotFound, ResourceExhausted, SwarmletError, Unavailable

UNKNOWN_PER_SECOND_MAX: Final = 10
"""The rate limit for unknown hooks: anybody can send guesses, and each costs the leader a request."""
_KNOWN_MAX: Final = 1_000


class HookRelay:
    def __init__(self, send: Callable[[pb.HookCall], Awaitable[None]]) -> None:
        self._send = send
        self._valid_digests: deque[bytes] = deque(maxlen=_KNOWN_MAX)
        """The digests of hooks that have worked. They skip the rate limit, so guesses cannot block them."""
        self._unknown_at: deque[float] = deque(maxlen=UNKNOWN_PER_SECOND_MAX)

    async def call(self, digest: bytes, is_push: bool) -> None:
        """Forwards a webhook call to the managers (a `transport.hooks.CallHook`). Rate-limits unknown hooks.

        `digest` is the SHA-256 of the hook's secret. Without `is_push`, the call only checks that the hook
        exists. Raises NotFound, ResourceExhausted or Unavailable.
        """
        if digest not in self._valid_digests:
            now = asyncio.get_running_loop().time()
            if len(self._unknown_at) == UNKNOWN_PER_SECOND_MAX and now - self._unknown_at[0] < 1:
                raise ResourceExhausted("too many calls of unknown hooks: try again later")
            self._unknown_at.append(now)
        try:
            await self._send(pb.HookCall(digest=digest, is_push=is_push))
        except NotFound:
            if digest in self._valid_digests:
                self._valid_digests.remove(digest)
            raise
        except ResourceExhausted:
            raise
        except SwarmletError as error:
            # The reason may have addresses and names, which are not for the public.
            raise Unavailable("the swarm cannot take the call now: try again later") from error
        if digest not in self._valid_digests:
            self._valid_digests.append(digest)
