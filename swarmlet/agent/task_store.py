"""Stores this node's tasks and the last endpoint table across restarts of the daemon.

Each task has a file, and so has the table. Files are replaced atomically, but not synced: they must survive a
restart of the daemon, but not a reboot. A reboot ends the tasks, and other tasks may then get their
addresses.
"""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

import structlog
from google.protobuf.message import DecodeError

from swarmlet.api import pb
from swarmlet.network.table import EndpointTable

_SUFFIX = ".task"
_FRESH = ".new"
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_BOOT_ID_BYTES = 255

log = structlog.get_logger(__name__)


class TaskStore(Protocol):
    """Stores this node's tasks. Its methods are fast enough to be called on the event loop."""

    def load(self) -> list[pb.Task]:
        """Returns all stored tasks, each as it was last put."""

    def put(self, task: pb.Task) -> None:
        """Stores `task`, which has no secrets in it, and takes ownership of it."""

    def remove(self, task_id: str) -> None:
        """Deletes the task's stored record, if there is one."""


class FileTaskStore:
    """A directory of files, each one task with its desired and its last observed state."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)

    def load(self) -> list[pb.Task]:
        """The tasks as they were last put. Files damaged by a power failure are removed and logged."""
        tasks = []
        for half_written in self._directory.glob(f"*{_FRESH}"):
            self._unlink(half_written)
        for path in sorted(self._directory.glob(f"*{_SUFFIX}")):
            try:
                task = pb.Task.FromString(path.read_bytes())
            except OSError as error:
                log.error("cannot read a task's record", path=str(path), error=str(error))
                continue
            except DecodeError:
                task = pb.Task()
            if task.id + _SUFFIX == path.name:
                tasks.append(task)
            else:
                log.warning("removed a task's damaged record", path=str(path))
                self._unlink(path)
        return tasks

    def put(self, task: pb.Task) -> None:
        path = self._path(task.id)
        try:
            _replace(path, task.SerializeToString())
        except OSError as error:
            # The task can still run, but a restarted daemon will learn of it only from a manager.
            log.error("cannot write a task's record", path=str(path), error=str(error))

    def remove(self, task_id: str) -> None:
        self._unlink(self._path(task_id))

    def _unlink(self, path: Path) -> None:
        try:
            path.unlink(missing_ok=True)
        except OSError as error:
            log.error("cannot remove a task's record", path=str(path), error=str(error))

    def _path(self, task_id: str) -> Path:
        return self._directory / f"{task_id}{_SUFFIX}"


class EndpointTableStore(Protocol):
    """Stores the last endpoint table. Both methods block."""

    def load(self) -> EndpointTable | None:
        """The last table saved since this host was booted; None if there is none."""

    def save(self, table: EndpointTable) -> None: ...


class TableFile:
    """Keeps the table for a daemon that starts while no manager answers. Errors are logged, not raised."""

    def __init__(
        self, path: Path, boot_id: str, otherwise: Callable[[], EndpointTable | None] = lambda: None
    ) -> None:
        """`otherwise` gives what is loaded if no table was saved since the host was booted."""
        self._path = path
        self._otherwise = otherwise
        self._boot_id = boot_id.encode()[:_BOOT_ID_BYTES]

    def load(self) -> EndpointTable | None:
        """Returns the endpoint table saved since this boot, else the result of the `otherwise` callback."""
        return self._read() or self._otherwise()

    def _read(self) -> EndpointTable | None:
        """Returns the saved table; None if it is missing, unreadable or from an earlier boot."""
        try:
            content = self._path.read_bytes()
        except FileNotFoundError:
            return None
        except OSError as error:
            log.error("cannot read the last endpoint table", path=str(self._path), error=str(error))
            return None
        prefix = bytes([len(self._boot_id)]) + self._boot_id
        if not content.startswith(prefix):
            return None
        try:
            assignments = pb.Assignments.FromString(content[len(prefix) :])
        except DecodeError:
            log.warning("the last endpoint table is damaged and not used", path=str(self._path))
            return None
        for service in assignments.services:
            _decode_routes(service)
        other_nodes = {node.node_id: node for node in assignments.nodes_without_overlays}
        return EndpointTable(
            list(assignments.services),
            {network.id: network for network in assignments.networks},
            {node.node_id: node for node in assignments.nodes},
            publish_ipv6=assignments.publish_ipv6,
            overlay_filter=assignments.overlay_filter,
            nodes_without_overlays=other_nodes if assignments.lists_all_nodes else None,
        )

    def save(self, table: EndpointTable) -> None:
        assignments = pb.Assignments(
            complete=True,
            services=table.services,
            networks=table.networks.values(),
            nodes=table.nodes.values(),
            publish_ipv6=table.publish_ipv6,
            overlay_filter=table.overlay_filter,
            nodes_without_overlays=(table.nodes_without_overlays or {}).values(),
            lists_all_nodes=table.nodes_without_overlays is not None,
        )
        try:
            _replace(
                self._path, bytes([len(self._boot_id)]) + self._boot_id + assignments.SerializeToString()
            )
        except OSError as error:
            # Only a daemon that starts while no manager answers needs it.
            log.error("cannot save the endpoint table", path=str(self._path), error=str(error))


def _decode_routes(service: pb.ServiceEndpoints) -> None:
    """Rewrites the routes of an entry that 0.11 or an earlier release has saved.

    Those wrote a wildcard's "*." as "_.", and let a placeholder without port and options follow some routes.
    """
    routes = [route for route in service.routes if route.target_port or route.HasField("options")]
    for route in routes:
        if route.host.startswith("_."):
            route.host = "*" + route.host.removeprefix("_")
    service.ClearField("routes")
    service.routes.extend(routes)


def _replace(path: Path, content: bytes) -> None:
    """Replaces the file's content atomically, without fsync."""
    fresh = path.with_suffix(_FRESH)
    descriptor = os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(content)
    fresh.replace(path)
