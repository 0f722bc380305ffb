"""The images of a node's engine: each task runs the image that its registry has now.

Called by the docker runtime's controllers. An image that is given by a digest or its id is pulled
only if the engine lacks it. A tag may have moved, so it is always pulled, as Docker's swarm does; if
that fails or stalls, the engine's local copy is used.
"""

import asyncio
import re
import time
from collections.abc import Callable
from dataclasses import dataclass, field

import structlog

from swarmlet.registry.pinning import LOGIN_ADVICE, RATE_LIMIT
from swarmlet.runtime.base import TaskRejected
from swarmlet.runtime.docker.api.connection import EngineRefused
from swarmlet.runtime.docker.api.engine import Engine
from swarmlet.runtime.docker.support import ZSTD_ADVICE, ZSTD_API_MIN
from swarmlet.util.task_set import first_of

_ID = re.compile(r"sha256:[0-9a-f]{64}")
_DENIAL = re.compile(
    r"unauthorized|forbidden|(?<!permission )denied|auth credentials|authentication required|authorization",
    re.IGNORECASE,
)
"""Authentication errors of registries and of both image stores. "Permission denied" is the kernel's."""
_log = structlog.get_logger(__name__)
RESPONSE_TIMEOUT_SECONDS = 15.0
"""How long a task whose image is on the node waits for the registry's first response."""
STALL_TIMEOUT_SECONDS = 60.0
"""How long it then waits while no pull makes progress. The engine is silent while it unpacks a layer."""
_SLOW_SECONDS = 5.0
_UNREACHABLE_SECONDS = 60.0
"""How long an image that the engine has is not pulled again after a pull that was slow to fail."""


@dataclass
class _Pulls:
    """Pulls of one image with the same credentials: one at a time, each for all earlier requests."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    requested: float = float("-inf")
    begun: float = float("-inf")
    unreachable_until: float = float("-inf")
    responds_by: float = float("-inf")
    """When the registry must have responded to the pull that runs."""
    has_response: bool = False
    reason: str = ""
    """Why the last one failed; empty when it did not."""


class Images:
    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._pulls: dict[tuple[str, bytes], _Pulls] = {}
        self._progressed_at = float("-inf")

    async def provide(self, image: str, auth: bytes, progress: Callable[[str], None]) -> None:
        """Makes sure that the engine has the image; `progress` is called during a pull.

        Raises TaskRejected when the engine cannot get the image, and EngineUnavailable.
        """
        requested = _now()
        is_present = bool(await self._engine.image_id(image))
        if is_present and ("@" in image or _ID.fullmatch(image)):
            return
        pulls = self._pulls_of(image, auth)
        if is_present and requested < pulls.unreachable_until:
            return
        pulling = self._pull_once(image, auth, pulls, requested, progress)
        if is_present:
            (await first_of(pulling, self._until_stalled(pulls, requested)))[0].result()
        else:
            await pulling
        if not pulls.reason:
            return
        if not await self._engine.image_id(image):
            raise _pull_error(image, auth, pulls.reason)
        _log.warning("cannot pull an image, using the engine's local copy", image=image, reason=pulls.reason)

    async def replace(self, image: str, auth: bytes, progress: Callable[[str], None]) -> None:
        """Pulls an image again that the engine lists but cannot run, as after a change of its storage.

        Raises like `provide`.
        """
        pulls = self._pulls_of(image, auth)
        await self._pull_once(image, auth, pulls, _now(), progress)
        if pulls.reason:
            raise _pull_error(image, auth, pulls.reason)

    def _pulls_of(self, image: str, auth: bytes) -> _Pulls:
        """Returns the pulls of the image, and forgets those of others that no longer matter."""
        now = _now()
        self._pulls = {
            key: other
            for key, other in self._pulls.items()
            if other.lock.locked()
            or now < max(other.requested + _UNREACHABLE_SECONDS, other.unreachable_until)
        }
        pulls = self._pulls.setdefault((image, auth), _Pulls())
        pulls.requested = now
        return pulls

    async def _pull_once(
        self, image: str, auth: bytes, pulls: _Pulls, requested: float, progress: Callable[[str], None]
    ) -> None:
        """Pulls the image, unless a pull has begun since `requested`."""
        async with pulls.lock:
            if pulls.begun < requested:
                progress(f"pulling image {image}")
                await self._pull(image, auth, pulls)

    async def _pull(self, image: str, auth: bytes, pulls: _Pulls) -> None:
        """Pulls the image, and records progress and a refusal in `pulls` instead of raising it."""
        begun = _now()
        pulls.has_response, pulls.responds_by = False, begun + RESPONSE_TIMEOUT_SECONDS

        def progressed() -> None:
            pulls.has_response, self._progressed_at = True, _now()

        try:
            await self._engine.pull(image, auth, progressed)
            pulls.reason = ""
        except EngineRefused as error:
            pulls.reason = str(error)
            # An old engine takes such a layer for an uncompressed one.
            if "invalid tar header" in pulls.reason and await self._engine.version() < ZSTD_API_MIN:
                pulls.reason += f"; the image probably has zstd layers, and {ZSTD_ADVICE}"
            if _now() - begun > _SLOW_SECONDS:
                pulls.unreachable_until = _now() + _UNREACHABLE_SECONDS
        pulls.begun = begun

    async def _until_stalled(self, pulls: _Pulls, requested: float) -> None:
        """Returns when a request has waited long enough for pulls that make no progress, and records that.

        The progress of other images counts too: an engine's pulls share three downloads, and wait silently.
        """
        while True:
            stalls_at = (
                self._progressed_at + STALL_TIMEOUT_SECONDS if pulls.has_response else pulls.responds_by
            )
            if (seconds_left := max(requested + RESPONSE_TIMEOUT_SECONDS, stalls_at) - _now()) <= 0:
                break
            await asyncio.sleep(min(seconds_left, RESPONSE_TIMEOUT_SECONDS))
        pulls.reason = "the registry does not respond"
        pulls.unreachable_until = _now() + _UNREACHABLE_SECONDS


def _pull_error(image: str, auth: bytes, reason: str) -> TaskRejected:
    """Returns the error for a failed pull, with advice for a rate limit or a denied login."""
    text = f"No such image: {image} ({reason})"
    if RATE_LIMIT.search(reason):
        # Managers of all releases recognize a missing image by `text`, so it stays in the error.
        remedy = "wait, or use another account" if auth else "wait, or give the service a login"
        return TaskRejected(f"registry rate limit reached: {text}; {remedy}: {LOGIN_ADVICE}")
    if not _DENIAL.search(reason):
        return TaskRejected(text)
    cause = "the service's login may have expired" if auth else "the service has no login for the registry"
    return TaskRejected(f"{text}; {cause}: {LOGIN_ADVICE}")


def lacks_image(error: EngineRefused) -> bool:
    """Whether the engine could not create a container because all or parts of the image are missing."""
    parts = ("no such image", "content digest", "snapshot", "layer", "blob")
    return error.status == 404 and any(part in str(error).lower() for part in parts)


def _now() -> float:
    return time.monotonic()
