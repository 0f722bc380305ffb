"""Keeps pushed images where they are needed: on three nodes, and on those whose tasks wait for them.

Also removes the images that no service, stored revision or task names, and spare copies from full disks.
Runs on the leader. It compares the nodes' descriptions with the store, so a new leader just starts again.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.api.pushed_images import COPIES, is_pushed, platform_of, repository_of, stores_images
from swarmlet.api.taskstate import is_desired
from swarmlet.control.agents import TransientError
from swarmlet.control.base import cooperatively
from swarmlet.control.operations.pushed_images import ImageTransfers, candidates_for, holders_of
from swarmlet.rules.nodes.disks import thresholds, used_percent
from swarmlet.store.in_use import is_referenced
from swarmlet.store.store import Store, Transaction
from swarmlet.store.tables import Tables
from swarmlet.store.watch import ObjectChange
from swarmlet.util.task_set import TaskSet, first_of

KEEP_NEWEST = timedelta(days=7)
"""How long after its push the newest image of a repository is kept although nothing uses it."""
KEEP_OLDER = timedelta(hours=1)
"""How long any image is kept after its push, and after this leader has last seen it needed."""
CLEANUP_SECONDS = 60.0
CHECK_SECONDS = 2.0
ATTEMPTS_MAX = 3
"""How often a copy for waiting tasks is tried if a node loses its session."""
RETRY_SECONDS = 10.0
"""The pause between these attempts, in which a daemon can restart."""
PAUSE_SECONDS = 0.1
"""Between two comparisons, so that a burst of changes costs one."""
BACKOFF_SECONDS = 120.0
"""How long a node that has failed to store an image is passed over for it."""
TASK_COPIES_MAX = 8
SPARE_COPIES_MAX = 2
"""Concurrent copies for waiting tasks, and to replace lost ones."""

_NEVER = datetime.min.replace(tzinfo=UTC)

log = structlog.get_logger(__name__)

type _Copy = tuple[str, str]
"""An image's name and a node's id."""


class ImageReplicator:
    def __init__(self, store: Store, transfers: ImageTransfers, now: Callable[[], datetime]) -> None:
        self._store = store
        self._transfers = transfers
        self._now = now
        self._jobs = TaskSet()
        self._for_tasks: set[_Copy] = set()
        self._spare: set[_Copy] = set()
        self._retry_at: dict[_Copy, float] = {}
        self._needed_at: dict[str, datetime] = {}

    async def run(self) -> None:
        """Copies pushed images to the nodes that need them, and removes unneeded ones, until cancelled."""
        try:
            for done_task in await first_of(self._copy_loop(), self._cleanup_loop()):
                done_task.result()
        finally:
            await self._jobs.cancel()

    async def _copy_loop(self) -> None:
        view = self._store.view
        with self._store.watching(_is_relevant) as watcher:
            while True:
                waiting = [copy for copy in _awaited(view) if copy not in self._for_tasks | self._spare]
                for copy in waiting[: TASK_COPIES_MAX - len(self._for_tasks)]:
                    self._begin(self._for_tasks, copy, self._copy_for_tasks(*copy))
                is_settled = await self._replicate() and not waiting and not self._jobs.tasks
                await watcher.changed(None if is_settled else CHECK_SECONDS)
                await asyncio.sleep(PAUSE_SECONDS)

    async def _replicate(self) -> bool:
        """Starts copying the images that are on too few nodes. Returns True if no image needs a copy."""
        view, time = self._store.view, asyncio.get_running_loop().time()
        self._retry_at = {copy: at for copy, at in self._retry_at.items() if at > time}
        is_settled = True
        # Those that services run come before those of earlier revisions.
        images = sorted(
            view.pushed_images, key=lambda i: not view.services.count("pushed_image", i.spec.name)
        )
        async for image in cooperatively(images):
            name = image.spec.name
            for platform in (variant.platform for variant in image.spec.variants):
                holders = {node.id for node in holders_of(view, name, platform)}
                if not 0 < len(holders) < COPIES:
                    continue
                if len(self._spare) >= SPARE_COPIES_MAX:
                    return False
                copies = [(name, n.id) for n in candidates_for(view, name, platform) if n.id not in holders]
                is_settled &= not copies
                if name in self._transfers.pushing or not (self._for_tasks | self._spare).isdisjoint(copies):
                    continue
                if copy := next((candidate for candidate in copies if candidate not in self._retry_at), None):
                    self._begin(self._spare, copy, self._copy_spare(*copy))
        return is_settled

    def _begin(self, running: set[_Copy], copy: _Copy, coroutine: Coroutine[Any, Any, None]) -> None:
        """Runs the coroutine in the background, and keeps `copy` in `running` until it ends."""
        running.add(copy)
        self._jobs.spawn(coroutine).add_done_callback(lambda _: running.discard(copy))

    async def _copy_for_tasks(self, name: str, node_id: str) -> None:
        """Copies the image to a node whose tasks wait for it, or notifies the node of the failure."""
        try:
            for _ in range(ATTEMPTS_MAX - 1):
                with suppress(TransientError):
                    return await self._transfers.copy(name, node_id)
                await asyncio.sleep(RETRY_SECONDS)
            await self._transfers.copy(name, node_id)
        except SwarmletError as error:
            with suppress(SwarmletError):
                await self._transfers.complete(node_id, pb.ImageCall(name=name, reject=str(error)))

    async def _copy_spare(self, name: str, node_id: str) -> None:
        """Copies the image to a node for redundancy. After a failure, the node is skipped for a while."""
        try:
            await self._transfers.copy(name, node_id)
            log.info("copied a pushed image", image=name, node=self._store.view.hostname(node_id))
        except SwarmletError as error:
            self._retry_at[name, node_id] = asyncio.get_running_loop().time() + BACKOFF_SECONDS
            log.warning("cannot copy a pushed image", image=name, error=str(error))

    async def _cleanup_loop(self) -> None:
        while True:
            await asyncio.sleep(CLEANUP_SECONDS)
            with suppress(SwarmletError):
                await self._clean()

    async def _clean(self) -> None:
        """Deletes expired images, and removes unknown images and surplus copies on full disks from nodes."""
        view, now = self._store.view, self._now()
        names = [image.spec.name for image in view.pushed_images]
        self._needed_at = {
            name: now if self._is_needed(name) else self._needed_at.get(name, _NEVER) for name in names
        }
        unused = [i for i in _expired(view, now) if now - self._needed_at[i.spec.name] > KEEP_OLDER]
        await self._store.batch(partial(self._forget, image) for image in unused)
        await self._store.batch(
            [partial(_forget_refusals, i.id) for i in view.pushed_images if i.refused_copies]
        )
        settings = (view.cluster() or pb.Cluster()).spec.image_cleanup
        if settings.disabled:
            return
        for name in view.nodes.index_keys("pushed_image"):
            for node in holders_of(view, name):
                is_full = used_percent(node.description.disk) > thresholds(settings)[0]
                is_known = view.pushed_images.by_name(name) is not None or self._is_needed(name)
                if not is_known or (is_full and _is_surplus(view, name, node)):
                    await self._remove(name, node.id)

    def _forget(self, image: pb.PushedImage, tx: Transaction) -> None:
        """Deletes the image's object from the store, unless it has changed or is needed."""
        if tx.get(pb.PushedImage, image.id) == image and not self._is_needed(image.spec.name):
            tx.delete(pb.PushedImage, image.id)

    def _is_needed(self, name: str) -> bool:
        """Whether a service, revision or task uses the image, or a client is pushing it."""
        view = self._store.view
        is_used = is_referenced(view, ("pushed_image", name)) or view.tasks.count("pushed_image", name)
        return bool(is_used) or name in self._transfers.pushing

    async def _remove(self, name: str, node_id: str) -> None:
        try:
            await self._transfers.complete(node_id, pb.ImageCall(name=name, remove=True))
            log.info("removed a pushed image", image=name, node=self._store.view.hostname(node_id))
        except SwarmletError as error:
            # Mostly a container outside of services uses it.
            log.debug("cannot remove a pushed image", image=name, error=str(error))


def _forget_refusals(image_id: str, tx: Transaction) -> None:
    """Forgets the refused copies that their nodes no longer have."""
    image = tx.get(pb.PushedImage, image_id) or pb.PushedImage()
    holders = {node.id for node in tx.view.nodes.find("pushed_image", image.spec.name)}
    if gone := image.refused_copies.keys() - holders:
        with tx.edit(image) as changed:
            for node_id in gone:
                del changed.refused_copies[node_id]


def _is_relevant(change: ObjectChange) -> bool:
    """Whether the change may affect which nodes have or need a pushed image."""
    value = change.current
    if isinstance(value, pb.Task):
        return is_pushed(value.spec.container_spec.image) and _is_preparing(value)
    if isinstance(value, pb.Node):
        return change.differs(lambda node: (stores_images(node), node.description.pushed_images))
    return isinstance(value, pb.PushedImage)


def _is_preparing(task: pb.Task) -> bool:
    """Whether the task may still create a container, as even a prepared task does after a prune."""
    return bool(task.node_id) and task.status.state <= pb.TASK_STATE_STARTING and is_desired(task)


def _awaited(view: Tables) -> Iterator[_Copy]:
    """Yields the images that tasks need on nodes that lack them."""
    for name in view.tasks.index_keys("pushed_image"):
        node_ids = {task.node_id for task in view.tasks.find("pushed_image", name) if _is_preparing(task)}
        for node in filter(None, map(view.nodes.get, sorted(node_ids))):
            if stores_images(node) and name not in node.description.pushed_images:
                yield name, node.id


def _expired(view: Tables, now: datetime) -> list[pb.PushedImage]:
    """The images that were pushed so long ago that they are removed unless they are needed."""
    images = sorted(view.pushed_images, key=lambda image: image.pushed_at.ToNanoseconds())
    newest = {repository_of(image.spec.name): image.id for image in images}
    return [
        image
        for image in images
        if now - image.pushed_at.ToDatetime(UTC)
        > (KEEP_NEWEST if newest[repository_of(image.spec.name)] == image.id else KEEP_OLDER)
    ]


def _is_surplus(view: Tables, name: str, node: pb.Node) -> bool:
    """Whether enough nodes with room have the image too, and no task of this node has used it."""
    if any(task.node_id == node.id for task in view.tasks.find("pushed_image", name)):
        return False
    high, _ = thresholds((view.cluster() or pb.Cluster()).spec.image_cleanup)
    others = holders_of(view, name, platform_of(node))
    return sum(used_percent(other.description.disk) <= high for other in others) >= COPIES
