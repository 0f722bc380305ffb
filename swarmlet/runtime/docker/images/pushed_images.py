"""The pushed images of a node's engine: lists them, answers the leader's calls, and lets tasks wait for one.

A node never asks for an image. The leader sees which tasks wait on a node that does not report theirs, and
sends either the image or the reason why it cannot: `manager/images/replicator.py`.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing, suppress
from itertools import takewhile

import structlog
from docker import APIClient

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.api.pushed_images import IMAGES_MAX, PUSH_AGAIN, is_pushed
from swarmlet.runtime.base import TaskRejected
from swarmlet.runtime.docker.api.connection import EngineRefused
from swarmlet.runtime.docker.api.engine import Engine
from swarmlet.runtime.docker.images.cleanup import ImageCleanup
from swarmlet.runtime.docker.images.disk import EngineDisk
from swarmlet.runtime.docker.images.image_check import ImageMismatch, checked_archive
from swarmlet.runtime.docker.images.image_store import uses_containerd

WAIT_TIMEOUT_SECONDS = 1800.0
"""How long a task waits for a transfer to begin. The leader serves a few nodes at a time."""
STALL_TIMEOUT_SECONDS = 300.0
"""The longest pause within an archive. The engine that saves it is silent at first."""
_RETRY_SECONDS = 1.0

_log = structlog.get_logger(__name__)


class PushedImages:
    def __init__(self, engine: Engine, disk: EngineDisk, cleanup: ImageCleanup) -> None:
        self._engine = engine
        self._disk = disk
        self._cleanup = cleanup
        self._names: list[str] | None = None
        self._changed: Callable[[], None] | None = None
        self._listing = asyncio.Lock()
        self._loading: Counter[str] = Counter()
        """An engine lists an image before it has unpacked it, so these count as absent."""
        self._waiters: dict[asyncio.Future[str], str] = {}
        """The image that each future waits for. Its result is an error, or empty once the image arrives."""
        self._layers: dict[str, list[str]] = {}
        """The diff ids of each image's layers, by image id."""

    async def names(self) -> list[str]:
        """The images for the node's description; none unless `follow` runs. Raises SwarmletError."""
        if self._names is None and self._changed is not None:
            # An engine with a damaged image may refuse the list, and still run tasks.
            with suppress(EngineRefused):
                await self._refresh()
        return self._names or []

    async def follow(self, changed: Callable[[], None]) -> None:
        """Lists the pushed images after each image event, until cancelled. Calls `changed` on a change."""
        self._changed = changed
        filters = {"type": ["image"], "event": ["load", "tag", "untag", "delete"]}
        while True:
            try:
                async with aclosing(self._engine.events(filters)) as events:
                    async for _ in events:
                        await self._refresh()
            except SwarmletError as error:
                _log.debug("cannot follow the engine's images", error=str(error))
            await asyncio.sleep(_RETRY_SECONDS)

    async def provide(self, image: str, _auth: bytes, progress: Callable[[str], None]) -> None:
        """Waits until the leader has sent the image, unless it is here. Raises like `Images.provide`."""
        waiter: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._waiters[waiter] = image
        try:
            if await self._exists(image):
                return
            progress(f"copying image {image} from another node")
            await self._refresh()
            while not waiter.done():
                await asyncio.wait([waiter], timeout=WAIT_TIMEOUT_SECONDS)
                if not waiter.done() and image not in self._loading:
                    raise TaskRejected(f"No such image: {image} (no manager has sent it); {PUSH_AGAIN}")
            if reason := waiter.result():
                raise TaskRejected(f"No such image: {image} ({reason})")
        finally:
            del self._waiters[waiter]

    async def replace(self, image: str, auth: bytes, progress: Callable[[str], None]) -> None:
        """Gets an image again that the engine lists but cannot run. Raises like `provide`."""
        await self._engine.call_unless_done(APIClient.remove_image, image, force=True)
        await self.provide(image, auth, progress)

    async def answer(
        self, call: pb.ImageCall, inputs: AsyncIterator[pb.ExecInput]
    ) -> AsyncGenerator[pb.ImageAnswer]:
        """Carries out an image operation, and yields its responses. Raises SwarmletError."""
        match call.WhichOneof("operation"):
            case "inspect":
                yield pb.ImageAnswer(facts=await self._inspect(call.name, call.inspect.diff_ids))
            case "export":
                async with aclosing(self._engine.save(call.name)) as chunks:
                    async for chunk in chunks:
                        yield pb.ImageAnswer(data=chunk)
            case "receive":
                # The first answer opens the stream on which the archive comes.
                yield pb.ImageAnswer()
                try:
                    await self._receive(call, inputs)
                except ImageMismatch as error:
                    yield pb.ImageAnswer(mismatch=error.message)
                    raise
            case "remove":
                await self._engine.call_long(APIClient.remove_image, call.name)
                await self._refresh()
            case "reject":
                self._wake(call.name, call.reject)
            case _:
                raise FailedPrecondition("the node's version of Swarmlet does not support this")
        yield pb.ImageAnswer(is_done=True)

    async def _inspect(self, name: str, diff_ids: Sequence[str]) -> pb.ImageFacts:
        """Returns whether the image exists or else, after a cleanup, reusable layers and free space."""
        if await self._exists(name):
            await self._refresh()
            return pb.ImageFacts(exists=True)
        await self._cleanup.clean()
        disk = await self._disk.measure_images()
        return pb.ImageFacts(
            layers_present=await self._layers_present(list(diff_ids)) if diff_ids else 0,
            free_bytes=None if disk is None else disk.free_bytes,
        )

    async def _layers_present(self, diff_ids: list[str]) -> int:
        """The number of lowest layers that another image has too.

        containerd keeps pulled layers compressed, under other digests. An image that was loaded on top of
        those would run, but could not be copied to other nodes; so only pushed images count there.
        """
        image_entries = await self._engine.call_long(APIClient.images)
        if uses_containerd(await self._engine.call(APIClient.info)):
            image_entries = [
                entry for entry in image_entries if any(map(is_pushed, entry.get("RepoTags") or ()))
            ]
        layers = {}
        for image_id in (entry["Id"] for entry in image_entries):
            if image_id in self._layers:
                layers[image_id] = self._layers[image_id]
                continue
            # An image that is damaged, or gone by now, has no layers to offer.
            with suppress(EngineRefused):
                image = await self._engine.call(APIClient.inspect_image, image_id)
                layers[image_id] = image["RootFS"].get("Layers") or []
        self._layers = layers
        shared = (
            takewhile(bool, map(str.__eq__, diff_ids, other, strict=False)) for other in layers.values()
        )
        return max(map(sum, shared), default=0)

    async def _receive(self, call: pb.ImageCall, inputs: AsyncIterator[pb.ExecInput]) -> None:
        """Loads the incoming archive, verified against `call.expected` if set. Raises ImageMismatch."""
        mismatches: list[ImageMismatch] = []

        async def checked() -> AsyncIterator[bytes]:
            # After a failure the archive ends without a manifest, and the engine refuses it.
            try:
                with suppress(EOFError):
                    async for chunk in checked_archive(call.name, call.expected, _chunks(inputs)):
                        yield chunk
            except ImageMismatch as error:
                mismatches.append(error)

        try:
            await self._load(call.name, checked() if call.HasField("expected") else _chunks(inputs))
        except SwarmletError:
            if not mismatches:
                raise
        if mismatches:
            raise mismatches[0]

    async def _load(self, name: str, archive: AsyncIterator[bytes]) -> None:
        """Loads the archive into the engine, and checks that it had the image. Raises FailedPrecondition."""
        self._loading[name] += 1
        try:
            output = await self._engine.load(archive)
            # containerd's store reports success, and lists the image, even if a layer is missing.
            if failure := next((line for line in output if line.startswith("Error")), ""):
                with suppress(EngineRefused):
                    await self._engine.call_long(APIClient.remove_image, name, force=True)
                raise EngineRefused(200, failure)
        except EngineRefused as error:
            raise FailedPrecondition(f"the engine cannot load the image: {error}") from error
        finally:
            self._loading -= Counter([name])
        if not await self._engine.image_id(name):
            raise FailedPrecondition("the engine cannot load the image: the archive does not have it")
        await self._refresh()

    async def _exists(self, name: str) -> bool:
        """Whether the engine has the image, and is not still loading it for the first time."""
        is_listed = bool(await self._engine.image_id(name))
        return is_listed and (name not in self._loading or name in (self._names or ()))

    async def _list_pushed_tags(self) -> list[str]:
        image_entries = await self._engine.call_long(APIClient.images)
        return sorted(
            {tag for entry in image_entries for tag in entry.get("RepoTags") or () if is_pushed(tag)}
        )

    async def _refresh(self) -> None:
        """Lists the pushed images again, wakes the tasks that wait for them, and reports a change."""
        async with self._listing:
            before = self._names
            incomplete = set(self._loading)
            tags = await self._list_pushed_tags()
            incomplete = (incomplete | self._loading.keys()) - set(before or ())
            self._names = [name for name in tags if name not in incomplete][:IMAGES_MAX]
        for name in set(self._waiters.values()).intersection(self._names):
            self._wake(name, "")
        if self._names != (before or []) and self._changed is not None:
            self._changed()

    def _wake(self, name: str, reason: str) -> None:
        """Wakes the tasks that wait for the image. A non-empty `reason` rejects them."""
        for waiter, image in self._waiters.items():
            if image == name and not waiter.done():
                waiter.set_result(reason)


async def _chunks(inputs: AsyncIterator[pb.ExecInput]) -> AsyncIterator[bytes]:
    """Yields the image archive's chunks. A stalled input ends it early, so the engine refuses it."""
    with suppress(TimeoutError):
        while True:
            async with asyncio.timeout(STALL_TIMEOUT_SECONDS):
                message = await anext(inputs)
            if message.stdin_closed:
                return
            yield message.stdin
