"""Reconnects containers to the cluster's networks, and removes what an earlier swarm left.

Runs on nodes with overlay networks, and may reconcile at any time:

- The tasks and networks of this host's earlier node ids are removed, since they occupy subnets.
- Stopped standalone containers follow a recreated network, and start if the engine could not restart them.
- A task that was disconnected by hand is reconnected at its own address.
"""

import asyncio
import re
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from ipaddress import IPv4Network
from typing import Any, Final

import structlog
from docker import APIClient

from swarmlet.api import networks, pb
from swarmlet.api.errors import SwarmletError
from swarmlet.runtime.base import TaskRejected
from swarmlet.runtime.docker.api.connection import EngineRefused
from swarmlet.runtime.docker.config import task_id_of
from swarmlet.runtime.docker.containers import Container, Containers
from swarmlet.runtime.docker.networks.engine_networks import connect_container
from swarmlet.runtime.docker.networks.subnets import routed_subnets
from swarmlet.util.task_set import TaskSet

POLL_SECONDS: Final = 2.0
RETRY_SECONDS: Final = 10.0
CONCURRENT_STARTS_MAX: Final = 4
START_ATTEMPTS_MAX: Final = 3
"""For one standalone container, until the engine or its network is replaced: the cause may not be ours."""
_NETWORK_ERROR = re.compile(rf"{networks.ENGINE_DRIVER}|plugin|remote:|\bnetwork\b", re.IGNORECASE)
"""The engine's errors for a network or a driver that is missing, and for a driver's refusal ("remote")."""

type Json = Mapping[str, Any]
type Attached = Callable[[], Collection[tuple[str, str]]]
"""Returns the network ids and IPv4 addresses at which the node's driver has tasks' containers."""

_log = structlog.get_logger(__name__)


class NetworkRecovery:
    """Repairs containers' network attachments in the background, between `start` and `close`."""

    def __init__(self, containers: Containers) -> None:
        self._containers = containers
        self._engine = containers.engine
        self._networks = containers.networks
        self._background = TaskSet()
        self._is_due = asyncio.Event()
        self._attempts: Counter[str] = Counter()

    def start(self, attached: Attached) -> None:
        self._background.spawn(self._watch_tasks(attached))
        self._background.spawn(self._watch_routes())
        self._background.spawn(self._watch_engine())
        self.check_engine()

    def check_engine(self) -> None:
        """Schedules a check of the containers.

        Call it when the engine has started, or has got a network that standalone containers may join.
        """
        self._attempts.clear()
        self._is_due.set()

    async def close(self) -> None:
        await self._background.cancel()

    async def _watch_routes(self) -> None:
        """Reports changes of the host's routes: a network created right after must avoid a new subnet."""
        subnets: frozenset[IPv4Network] = await asyncio.to_thread(routed_subnets)
        while True:
            await asyncio.sleep(POLL_SECONDS)
            subnets, before = await asyncio.to_thread(routed_subnets), subnets
            if subnets != before:
                self._containers.engine_changed()

    async def _watch_engine(self) -> None:
        """After each `check_engine`, removes earlier nodes' leftovers and restores standalone containers."""
        while True:
            self._is_due.clear()
            try:
                # Without tasks, nothing else would notice a restart of the engine.
                await self._containers.ready()
                await self._networks.remove_former()
                is_done = await self._restore_standalone_containers()
            except SwarmletError as error:
                _log.info("cannot check the engine's networks, trying again", error=str(error))
                is_done = False
            with suppress(TimeoutError):
                async with asyncio.timeout(None if is_done else RETRY_SECONDS):
                    await self._is_due.wait()

    async def _restore_standalone_containers(self) -> bool:
        """Restarts standalone containers that the engine could not. Returns False if one is to be retried."""
        engine_ids = await self._networks.offered_ids()
        if not engine_ids:
            return True
        filters = {"network": list(engine_ids), "status": ["created", "exited"]}
        stopped = [
            entry
            for entry in await self._engine.call(APIClient.containers, all=True, filters=filters)
            if not task_id_of(entry) and self._attempts[entry["Id"]] < START_ATTEMPTS_MAX
        ]
        starting = asyncio.Semaphore(CONCURRENT_STARTS_MAX)

        async def restore(entry: Json) -> bool:
            try:
                async with starting:
                    await self._restore_standalone(entry["Id"], engine_ids)
            except SwarmletError as error:
                _log.warning("cannot restore a container", container=entry["Names"], error=str(error))
                self._attempts[entry["Id"]] += isinstance(error, EngineRefused)
                return False
            return True

        # Those with a fixed address first, before another container gets it.
        fixed = await asyncio.gather(*(restore(entry) for entry in stopped if _has_fixed_address(entry)))
        others = await asyncio.gather(*(restore(entry) for entry in stopped if not _has_fixed_address(entry)))
        return all(fixed) and all(others)

    async def _restore_standalone(self, container: str, engine_ids: Mapping[str, str]) -> None:
        """Reconnects a stopped container to recreated networks, and starts it if its restart had failed."""
        inspected = await self._engine.inspect(container)
        if inspected is None or inspected["State"]["Running"]:
            return
        for name, settings in _endpoints(inspected).items():
            if name in engine_ids and settings.get("NetworkID") not in ("", None, engine_ids[name]):
                # For a stopped container, this replaces the record with the network's old id.
                await self._engine.call_on_container(connect_container, container, name, settings)
        if _failed_to_restart(inspected):
            await self._engine.call_long(APIClient.start, container)
            _log.info("started a container that the engine could not restart", container=inspected["Name"])

    async def _watch_tasks(self, attached: Attached) -> None:
        """Polls for running tasks that are detached from an overlay network, and reconnects them."""
        suspects: set[str] = set()
        last: object = None
        while True:
            await asyncio.sleep(POLL_SECONDS)
            current = attached()
            running = [
                (task, container)
                for task in self._networks.tasks()
                if (container := self._containers.container(task.id)) is not None and container.is_running
            ]
            last, before = (set(current), [container.id for _, container in running]), last
            if last == before and not suspects:
                continue
            detached = [
                (task, container)
                for task, container in running
                if any(address not in current for address in self._networks.overlay_addresses(task))
            ]
            # Only at the second poll: the container may be ending, or a user about to connect it again.
            for task, container in detached:
                if task.id in suspects:
                    try:
                        await self._reconnect(task, container)
                    except (SwarmletError, TaskRejected) as error:
                        _log.warning("cannot connect a task again", task=task.id, error=str(error))
            suspects = {task.id for task, _ in detached}

    async def _reconnect(self, task: pb.Task, container: Container) -> None:
        """Connects the container to the overlay networks on which it lacks its task's endpoint."""
        inspected = await self._engine.inspect(container.id)
        if inspected is None or not inspected["State"]["Running"]:
            return
        connected = _endpoints(inspected)
        for endpoint in await self._networks.endpoints(task):
            connection = connected.get(endpoint.network)
            if not endpoint.is_overlay or (
                connection is not None and _is_endpoint_of_task(connection, task.id)
            ):
                continue
            if connection is not None:
                await self._engine.call_on_container(
                    APIClient.disconnect_container_from_network, container.id, endpoint.network
                )
            await self._engine.call_on_container(
                connect_container, container.id, endpoint.network, endpoint.settings
            )
            _log.warning(
                "connected a task that had been disconnected", task=task.id, network=endpoint.network
            )
        await self._containers.inspect(container)
        container.host_address = await self._networks.host_address(container.id)


def _endpoints(inspected: Json) -> Mapping[str, Json]:
    """Returns the container's endpoint settings by network name."""
    return (inspected.get("NetworkSettings") or {}).get("Networks") or {}


def _has_fixed_address(entry: Json) -> bool:
    return any(any((endpoint.get("IPAMConfig") or {}).values()) for endpoint in _endpoints(entry).values())


def _is_endpoint_of_task(settings: Json, task_id: str) -> bool:
    return bool((settings.get("DriverOpts") or {}).get(networks.ENGINE_TASK_OPTION) == task_id)


def _failed_to_restart(inspected: Json) -> bool:
    """Whether the engine failed to restart the container by its restart policy, for lack of its network.

    The engine tries once when it starts, which is before the daemon does, and keeps the error. It also
    keeps that of a start by hand, such as a port in use. A container that has never run was refused to its
    user.
    """
    policy = (inspected["HostConfig"].get("RestartPolicy") or {}).get("Name") or "no"
    state = inspected["State"]
    is_network_error = bool(_NETWORK_ERROR.search(state.get("Error") or ""))
    return policy != "no" and state["Status"] == "exited" and is_network_error
