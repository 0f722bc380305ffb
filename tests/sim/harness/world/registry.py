"""The registries of a simulated world: tags with digests, and a record of who asked when."""

import asyncio
from collections.abc import Sequence

from swarmlet.registry.pinning import PinnedImage
from swarmlet.registry.tags import TagCheck

BROKEN = "sha256:bad"
"""Tasks of an image whose digest begins like this crash."""


def digest(number: int, *, is_broken: bool = False) -> str:
    return f"{BROKEN if is_broken else 'sha256:000'}{number:061x}"


class Registry:
    def __init__(self) -> None:
        self.digests: dict[str, str] = {}
        self.requests: list[tuple[float, str]] = []
        self.failure: TagCheck | None = None
        """The response to every request, if set."""
        self.delay_seconds = 0.05
        self.login = b""
        """If set, the only one that works; the managers' hosts have it."""

    async def check_tag(self, name: str, logins: Sequence[bytes], known_digest: str) -> TagCheck:
        self.requests.append((asyncio.get_running_loop().time(), name))
        found = self.digests.get(name, "")
        await asyncio.sleep(self.delay_seconds)
        if self.failure is not None or not found:
            return self.failure or TagCheck(error=f"the registry has no {name}")
        image = None if found == known_digest else PinnedImage(f"{name}@{found}")
        denied = tuple(login for login in logins if self.login and login != self.login)
        return TagCheck(found, image, self.login, denied_logins=denied)
