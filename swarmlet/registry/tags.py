"""Checks which digest a tag has now, for services that follow it."""

import asyncio
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Final

from swarmlet.api.errors import SwarmletError
from swarmlet.registry.logins import login_for
from swarmlet.registry.pinning import PinnedImage, placeable
from swarmlet.registry.reference import ImageReference

LOGINS_MAX: Final = 3
TIMEOUT_SECONDS: Final = 90.0
"""The time limit for trying all logins, which also covers a credential helper that hangs."""


@dataclass(frozen=True)
class TagCheck:
    digest: str = ""
    image: PinnedImage | None = None
    """None if the digest is the known one, or the check failed."""
    login: bytes = field(default=b"", repr=False)
    """The credentials that the registry needed: nodes need them too."""
    denied_logins: tuple[bytes, ...] = field(default=(), repr=False, kw_only=True)
    """The logins that were denied before `login`."""
    error: str = ""
    is_rate_limited: bool = False
    retry_seconds: float = 0.0


async def check_tag(name: str, logins: Sequence[bytes], known_digest: str) -> TagCheck:
    """Looks up the tag's digest with the services' `logins`; if denied, with this host's `docker login`."""
    result: Future[TagCheck] = Future()
    result.set_running_or_notify_cancel()

    def work() -> None:
        try:
            result.set_result(_check(name, logins, known_digest))
        except Exception as error:
            # Without its text, which may have a part of what the registry sent.
            result.set_result(
                TagCheck(error=f"the registry's response is not valid ({type(error).__name__})")
            )

    # Not an executor's thread: that would keep a daemon from stopping until the registry has responded.
    threading.Thread(target=work, name="registry", daemon=True).start()
    try:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            return await asyncio.wrap_future(result)
    except TimeoutError:
        return TagCheck(error="the registry or its credential helper does not respond")


def _check(name: str, logins: Sequence[bytes], known_digest: str) -> TagCheck:
    """Looks up the tag's digest with each login until one is accepted. Blocking; errors are in the result."""
    # Its HTTP library takes long to import.
    from swarmlet.registry.distribution import (
        Credentials,
        RateLimited,
        RegistryDenied,
        RegistryError,
        look_up,
    )

    denial, denied = "", []
    try:
        for login in _candidates(name, logins):
            try:
                manifest = look_up(
                    ImageReference.parse(name), Credentials.from_header(login), known_digest=known_digest
                )
            except RegistryDenied as error:
                denial = str(error)
                denied.append(login)
                continue
            image = PinnedImage(f"{name}@{manifest.digest}", placeable(manifest.platforms))
            new = None if manifest.digest == known_digest else image
            return TagCheck(manifest.digest, new, login, denied_logins=tuple(denied))
    except RateLimited as error:
        return TagCheck(error=str(error), is_rate_limited=True, retry_seconds=error.retry_seconds)
    except (RegistryError, SwarmletError) as error:
        return TagCheck(error="; ".join(filter(None, (denial, str(error)))))
    return TagCheck(
        error=f'{denial}: update the service with --with-registry-auth, or run "docker login" as root on '
        "every manager"
    )


def _candidates(name: str, logins: Sequence[bytes]) -> Iterator[bytes]:
    """Yields the logins to try: the services', then this host's, which is looked up only if needed."""
    service_logins = [*dict.fromkeys(filter(None, logins))][:LOGINS_MAX] or [b""]
    yield from service_logins
    if (host_login := login_for(name)) and host_login not in service_logins:
        yield host_login
