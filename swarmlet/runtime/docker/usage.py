"""Resource usage of containers, disk usage of an engine, and removal of unused objects."""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any

import structlog
from docker import APIClient

from swarmlet.api import pb
from swarmlet.rules.data.volumes import ANONYMOUS
from swarmlet.runtime.base import Usage
from swarmlet.runtime.docker.api.connection import EngineRefused
from swarmlet.runtime.docker.api.engine import Engine, Json
from swarmlet.runtime.docker.cgroup_usage import read_usage, without_cache
from swarmlet.runtime.docker.config import task_id_of
from swarmlet.runtime.docker.ended_containers import EndedContainers
from swarmlet.runtime.docker.images.cleanup import ImageCleanup
from swarmlet.runtime.docker.volumes.volume_files import STAGING_LABEL, is_pinned

_log = structlog.get_logger(__name__)
_reader = ThreadPoolExecutor(1, "usage")
"""Not asyncio's default threads, which tasks need to start."""


async def container_usage(engine: Engine, container_id: str, inspected: Json | None = None) -> Usage:
    """Returns the container's usage: from the kernel if `inspected` allows, else from the engine."""
    if inspected and (
        usage := await asyncio.get_running_loop().run_in_executor(_reader, read_usage, inspected)
    ):
        return usage
    stats = await engine.stats(container_id)
    memory = stats.get("memory_stats") or {}
    details = memory.get("stats") or {}
    cache = details.get("total_inactive_file", details.get("inactive_file", 0))
    networks = (stats.get("networks") or {}).values()
    io_entries = (stats.get("blkio_stats") or {}).get("io_service_bytes_recursive") or ()

    def block_io_bytes(operation: str) -> int:
        return sum(entry["value"] for entry in io_entries if entry["op"].lower() == operation)

    return Usage(
        cpu_seconds=stats["cpu_stats"]["cpu_usage"]["total_usage"] / 1e9,
        memory_bytes=without_cache(memory.get("usage", 0), cache),
        memory_limit_bytes=memory.get("limit", 0),
        pids=(stats.get("pids_stats") or {}).get("current", 0),
        received_bytes=sum(network["rx_bytes"] for network in networks),
        sent_bytes=sum(network["tx_bytes"] for network in networks),
        read_bytes=block_io_bytes("read"),
        written_bytes=block_io_bytes("write"),
    )


async def disk_usage(engine: Engine) -> list[pb.DiskUsageKind]:
    """Returns the disk usage as `docker system df` shows it.

    Docker Engine 20.10 does this for one caller at a time.
    """
    usage = await engine.call_long(APIClient.df)
    images = usage.get("Images") or ()
    shared = usage.get("LayersSize") or 0
    unique = sum(image["Size"] - max(image["SharedSize"], 0) for image in images if image["Containers"] > 0)
    images_kind = pb.DiskUsageKind(
        type="Images",
        total=len(images),
        active=sum(image["Containers"] > 0 for image in images),
        size_bytes=shared,
        reclaimable_bytes=max(0, shared - unique),
        items=map(_image_item, images),
    )
    containers = [
        (_container_item(entry), entry["State"] in ("running", "paused", "restarting"))
        for entry in usage.get("Containers") or ()
    ]
    volumes = [(item, item.uses > 0) for item in map(_volume_item, usage.get("Volumes") or ())]
    cache = [(_build_cache_item(entry), entry["InUse"]) for entry in usage.get("BuildCache") or ()]
    return [
        images_kind,
        _kind("Containers", containers),
        _kind("Local Volumes", volumes),
        _kind("Build Cache", cache),
    ]


def _kind(name: str, items: Sequence[tuple[pb.DiskUsageItem, bool]]) -> pb.DiskUsageKind:
    """Sums up one kind of item; each of `items` comes with whether it is in use."""
    kind = pb.DiskUsageKind(type=name, total=len(items), items=[item for item, _ in items])
    for item, is_active in items:
        size_bytes = 0 if item.shared else item.size_bytes
        kind.size_bytes += size_bytes
        kind.active += is_active
        kind.reclaimable_bytes += 0 if is_active else size_bytes
    return kind


def _image_item(image: Json) -> pb.DiskUsageItem:
    digests = [digest.partition("@")[0] + ":<none>" for digest in image.get("RepoDigests") or ()]
    item = pb.DiskUsageItem(
        id=image["Id"],
        name=next(iter(image.get("RepoTags") or digests), "<none>:<none>"),
        size_bytes=image["Size"],
        shared_bytes=max(0, image["SharedSize"]),
        uses=max(0, image["Containers"]),
    )
    item.created.FromSeconds(image["Created"])
    return item


def _container_item(container: Json) -> pb.DiskUsageItem:
    item = pb.DiskUsageItem(
        id=container["Id"],
        name=",".join(name.removeprefix("/") for name in container.get("Names") or ()),
        size_bytes=container.get("SizeRw", 0),
        uses=sum(mount.get("Driver") == "local" for mount in container.get("Mounts") or ()),
        image=container["Image"],
        command=container["Command"],
        status=container["Status"],
    )
    item.created.FromSeconds(container["Created"])
    return item


def _volume_item(volume: Json) -> pb.DiskUsageItem:
    usage = volume.get("UsageData") or {}
    return pb.DiskUsageItem(
        name=volume["Name"], size_bytes=max(0, usage.get("Size", 0)), uses=max(0, usage.get("RefCount", 0))
    )


def _build_cache_item(record: Json) -> pb.DiskUsageItem:
    item = pb.DiskUsageItem(
        id=record["ID"],
        name=record["Type"],
        size_bytes=record["Size"],
        uses=record.get("UsageCount", 0),
        shared=record["Shared"],
    )
    item.created.FromJsonString(record["CreatedAt"])
    if record.get("LastUsedAt"):
        item.last_used.FromJsonString(record["LastUsedAt"])
    return item


async def prune(
    engine: Engine,
    options: pb.PruneOptions,
    cleanup: ImageCleanup,
    ended_containers: EndedContainers,
) -> pb.NodePruned:
    """Removes stopped containers without a task, volumes, large containers of ended tasks, and images."""
    by_label = {"label": list(options.labels)} if options.labels else {}
    if options.without_label:
        by_label["label!"] = [options.without_label]
    by_age = {"until": [str(options.until.seconds)]} if options.HasField("until") else {}
    pruned = pb.NodePruned()
    await _prune_containers(engine, options, pruned)
    if options.volumes:
        await _prune_volumes(engine, options, pruned)
    # After the volumes, so that those of these containers still count as used.
    for container in await ended_containers.largest_first():
        if _matches_prune_filters(container.listed, options) and await ended_containers.remove(container):
            pruned.containers.append(container.listed["Id"])
            pruned.reclaimed_bytes += container.size_bytes
    dangling = ["false" if options.all_images else "true"]
    filters: Any = {"dangling": dangling, **by_label, **by_age}
    images = await _prune_images(engine, options, cleanup, filters)
    for image in images.get("ImagesDeleted") or ():
        pruned.images.extend(f"{action.lower()}: {name}" for action, name in image.items())
    # The build cache has no labels, and its age is given as a duration.
    age: Any = {"until": [f"{max(0, int(time.time()) - options.until.seconds)}s"]} if by_age else {}
    builds = {} if by_label else await engine.call_long(APIClient.prune_builds, age, all=options.all_images)
    pruned.reclaimed_bytes += sum(int(response.get("SpaceReclaimed") or 0) for response in (images, builds))
    return pruned


async def _prune_images(
    engine: Engine, options: pb.PruneOptions, cleanup: ImageCleanup, filters: Any
) -> Json:
    """Lets the engine prune, or removes images one by one if the disk is too full to protect the others."""
    with_tagged, spared = options.all_images, options.spared_images
    async with AsyncExitStack() as protection:
        try:
            await protection.enter_async_context(
                cleanup.protected(with_tagged=with_tagged, spared=spared, is_strict=True)
            )
        except EngineRefused:
            is_selected = partial(_matches_prune_filters, options=options)
            return await cleanup.remove_unprotected(is_selected, with_tagged=with_tagged, spared=spared)
        response: Json = await engine.call_long(APIClient.prune_images, filters)
        return response


async def _prune_containers(engine: Engine, options: pb.PruneOptions, pruned: pb.NodePruned) -> None:
    """Removes stopped containers one by one.

    With two `label!` filters, the engine's own prune spares only containers that have both.
    """
    stopped: dict[str, Any] = {"status": ["created", "exited", "dead"]}
    for container in await engine.call_long(APIClient.containers, all=True, filters=stopped):
        if task_id_of(container) or not _matches_prune_filters(container, options):
            continue
        size_bytes = await _writable_bytes(engine, container["Id"])
        if await _try_to_remove(engine, APIClient.remove_container, container["Id"]):
            pruned.containers.append(container["Id"])
            pruned.reclaimed_bytes += size_bytes


async def _writable_bytes(engine: Engine, container_id: str) -> int:
    """Returns the size of the container's writable layer; 0 if the engine cannot measure it."""
    with suppress(EngineRefused):
        entries = await engine.call_long(
            APIClient.containers, all=True, size=True, filters={"id": container_id}
        )
        return sum(max(0, entry.get("SizeRw", 0)) for entry in entries)
    return 0


async def _try_to_remove(engine: Engine, remove: Callable[[APIClient, str], Any], name: str) -> bool:
    """Removes an object. Returns False if the engine refuses, which must not end the prune."""
    try:
        await engine.call_long(remove, name)
    except EngineRefused as error:
        # These two mean that it is gone, or in use again.
        if error.status not in (404, 409):
            _log.warning("cannot prune an object", name=name, error=str(error))
        return False
    return True


def _matches_prune_filters(entry: Json, options: pb.PruneOptions) -> bool:
    is_young = options.HasField("until") and entry["Created"] > options.until.seconds
    return not is_young and _matches_labels(entry.get("Labels") or {}, options)


def _matches_labels(labels: Mapping[str, str], options: pb.PruneOptions) -> bool:
    def has_label(condition: str) -> bool:
        key, equals, value = condition.partition("=")
        return key in labels and (not equals or labels[key] == value)

    return all(map(has_label, options.labels)) and not (
        options.without_label and has_label(options.without_label)
    )


async def _prune_volumes(engine: Engine, options: pb.PruneOptions, pruned: pb.NodePruned) -> None:
    """Removes unused anonymous volumes.

    Engines before 23.0 would also prune named ones, with the data of services.
    """
    for volume in (await engine.call_long(APIClient.df)).get("Volumes") or ():
        usage = volume.get("UsageData") or {}
        labels = volume.get("Labels") or {}
        is_unused = usage.get("RefCount") == 0 and STAGING_LABEL not in labels
        is_selected = is_unused and ANONYMOUS.fullmatch(volume["Name"]) and _matches_labels(labels, options)
        # No container uses the volume of a pinned service between two tasks, or while it is stopped.
        if not is_selected or await asyncio.to_thread(is_pinned, volume):
            continue
        if await _try_to_remove(engine, APIClient.remove_volume, volume["Name"]):
            pruned.volumes.append(volume["Name"])
            pruned.reclaimed_bytes += max(0, usage.get("Size", 0))
