"""The runtime of a node with a Docker Engine: a task is a container.

Called by the agent. Containers are named and labelled as Docker swarm's and carry
their owner (the node's id), so several nodes can share an engine. `Containers` knows
their state; a `DockerController` decides when to pull, create, start and stop.

Secrets and configs are files on a memory-backed file system of this host, bound into the container. So the
engine must run on this host, and never stores them itself.
"""

import asyncio
import socket
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from docker import APIClient

from swarmlet.api import networks, pb
from swarmlet.runtime.base import (
    TaskResources,
)
from swarmlet.runtime.docker import usage as docker_usage
from swarmlet.runtime.docker.config import TASK_ID_LABEL
from swarmlet.runtime.docker.containers import Containers
from swarmlet.runtime.docker.controller import DockerController
from swarmlet.runtime.docker.info import described, managed_plugins, reported_by_engine
from swarmlet.runtime.docker.networks.config_networks import config_names
from swarmlet.runtime.docker.networks.standalone_containers import StandaloneNetworks
from swarmlet.runtime.docker.networks.subnets import described_subnets, routed_subnets
from swarmlet.runtime.docker.recovery import NetworkRecovery
from swarmlet.runtime.docker.support import why_unsupported
from swarmlet.runtime.docker.volumes.transfers import Transfers


class DockerRuntime(Containers):
    """Implements `runtime.base.Runtime`. All methods on one event loop.

    `url` is the engine's address; without one DOCKER_HOST, or else the default socket.
    The engine need not answer when the runtime is made: methods raise EngineUnavailable
    (controllers: TaskFailed) until it does. `owner` is the node's id.
    """

    name = "docker"

    def __init__(self, url: str | None = None, *, owner: str, hostname: str) -> None:
        super().__init__(url, owner=owner)
        self._hostname = hostname
        self.guests = StandaloneNetworks(self.engine, self.networks)
        self._transfers = Transfers(self.engine, self.inventory, self.unnamed_volumes, owner)
        self.recovery = NetworkRecovery(self)
        self.networks.offer_changed = self.recovery.check_engine
        self.balancer = ""
        self.ingress_ipv6 = False
        self.overlay_key_use: Callable[[], tuple[int, int]] = lambda: (0, 0)
        """As `Overlays.key_use`."""

    def set_overlay_support(self, why_not: str, balancer: str, why_no_encryption: str) -> None:
        """Records what overlay networks can do here. Call it before the first task.

        `why_not` says why tasks cannot be on overlay networks, and is empty if they can; `why_no_encryption`
        says the same of encrypted ones.
        """
        self.networks.why_no_overlays = why_not
        self.networks.why_no_encryption = why_no_encryption
        self.balancer = balancer

    def follow_volumes(self, changed: Callable[[], None]) -> None:
        """Starts to track the engine's volumes for `describe`; `changed` is called when they change."""
        self._background.spawn(self.inventory.follow(changed, self._transfers.remove_leftovers))
        self._background.spawn(self.folders.watch())

    def follow_images(self, changed: Callable[[], None]) -> None:
        """Starts to track the engine's pushed images for `describe`; `changed` is called when they change."""
        self._background.spawn(self.pushed_images.follow(changed))

    def watch_disk(self, records: Path, changed: Callable[[], None]) -> None:
        """Starts image cleanup, and tracks the disk for `describe`; `changed` is called when that changes."""
        self.cleanup.load(records)
        self._background.spawn(self.cleanup.run(changed))
        self._background.spawn(self.write_check.run(changed))

    @property
    def hostname(self) -> str:
        """The name that the node was given, or else its host's present one."""
        return self._hostname or socket.gethostname()

    async def ping(self) -> None:
        await self.engine.ping()

    async def describe(self) -> pb.NodeDescription:
        """Describes the node from the engine's info. Raises EngineUnavailable."""
        await self.engine.raise_if_starting()
        info = await self.engine.call(APIClient.info)
        self._info = info
        self.networks.why_no_overlays = why_unsupported(info) or self.networks.why_no_overlays
        plugins = [
            plugin
            for plugin in described(info, await managed_plugins(self.engine))
            # The engine's own overlay driver works only in Docker's own swarm.
            if plugin.name != networks.OVERLAY or not self.networks.why_no_overlays
        ]
        network_entries = await self.engine.call(APIClient.networks)
        subnets = await self._subnets(network_entries)
        overlay_key, worn_overlay_key = self.overlay_key_use()
        return pb.NodeDescription(
            hostname=self.hostname,
            platform=pb.Platform(architecture=info["Architecture"], os=info["OSType"]),
            resources=pb.Resources(
                nano_cpus=info["NCPU"] * 10**9,
                memory_bytes=info["MemTotal"],
                generic_resources=reported_by_engine(info.get("GenericResources") or ()),
            ),
            volumes=await self.inventory.current(),
            pushed_images=await self.pushed_images.names(),
            disk=self.disk.describe(),
            engine=pb.EngineDescription(
                engine_version=info["ServerVersion"],
                labels=dict(label.partition("=")[::2] for label in info.get("Labels") or ()),
                plugins=plugins,
                runtime=self.name,
                without_overlays=self.networks.why_no_overlays,
                balancer=self.balancer,
                ingress_ipv6=self.ingress_ipv6,
                ignores_memory_limits=info.get("MemoryLimit") is False,
                without_encryption=self.networks.why_no_encryption,
                overlay_key=overlay_key,
                worn_overlay_key=worn_overlay_key,
                subnets=subnets,
                config_networks=config_names(network_entries),
            ),
        )

    async def _subnets(self, network_entries: Sequence[Mapping[str, Any]]) -> list[str]:
        """Returns the subnets that the host and its engine use; none on a node without overlay networks."""
        if self.networks.why_no_overlays:
            return []
        return described_subnets(await asyncio.to_thread(routed_subnets), network_entries)

    def _on_connected(self, is_connected: bool) -> None:
        super()._on_connected(is_connected)
        if is_connected:
            self.recovery.check_engine()

    def controller(
        self, task: pb.Task, resources: TaskResources, progress: Callable[[str], None]
    ) -> DockerController:
        self.add_task(task)
        return DockerController(self, task, resources, progress)

    async def leftovers(self) -> Sequence[str]:
        """Returns the ids of the tasks that may have containers. Raises EngineUnavailable.

        Only the task itself tells a renamed container from a copy. `remove_leftover` removes neither.
        """
        task_ids = {entry["Labels"].get(TASK_ID_LABEL, "") for entry in await self.engine.containers()}
        return sorted(task_ids - {""})

    async def remove_leftover(self, task_id: str) -> None:
        """Stops the container with its own stop signal, then removes it. Raises EngineUnavailable."""
        await self.ready()
        container = self.container(task_id)
        if container is not None and not container.ended.is_set():
            await self._stop_on_engine(container)
        await self.remove(task_id)
        await self.networks.collect()

    async def disk_usage(self) -> Sequence[pb.DiskUsageKind]:
        """Returns the engine's whole disk usage: images and volumes do not belong to a single user."""
        return await docker_usage.disk_usage(self.engine)

    async def disk_space(self) -> pb.Disk | None:
        return await self.disk.measure()

    def watch_paths(self, paths: Sequence[str]) -> None:
        self.inventory.paths.watched = paths

    def volume_call(
        self, call: pb.VolumeCall, inputs: AsyncIterator[pb.ExecInput]
    ) -> AsyncGenerator[pb.VolumeAnswer]:
        return self._check(call.check) if call.HasField("check") else self._transfers.answer(call, inputs)

    async def _check(self, check: pb.MountsCheck) -> AsyncGenerator[pb.VolumeAnswer]:
        """Yields what a deployment would find in the project's folders and the host's paths."""
        folders = await self.folders.check(check.folders)
        filled_paths = await self.inventory.paths.filled(check.paths)
        yield pb.VolumeAnswer(checked=pb.CheckedMounts(folders=folders, filled_paths=filled_paths))

    def image_call(
        self, call: pb.ImageCall, inputs: AsyncIterator[pb.ExecInput]
    ) -> AsyncGenerator[pb.ImageAnswer]:
        return self.pushed_images.answer(call, inputs)

    async def prune(self, options: pb.PruneOptions) -> pb.NodePruned:
        return await docker_usage.prune(self.engine, options, self.cleanup, self.ended)

    async def close(self) -> None:
        await self.recovery.close()
        await self.guests.close()
        await super().close()
