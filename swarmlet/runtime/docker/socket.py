"""Gives the swarm's socket to tasks that mount the engine's.

In Docker's swarm mode both are the same socket, and programs like Traefik rely on that. Only the container's
mount changes, not the task's spec. Blocking: a mount's source may be on a slow file system.
"""

import contextlib
import os
import stat
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any, Final

from swarmlet.runtime.base import TaskRejected

SOCKET_LABEL: Final = "io.swarmlet.docker-socket"
"""A container label: "engine" gives the task the engine's socket, "swarm" is the default."""
USUAL_PATHS: Final = (Path("/var/run/docker.sock"), Path("/run/docker.sock"))

type Json = dict[str, Any]


@dataclass(frozen=True)
class ApiSockets:
    engine: Path
    swarm: Path
    """The daemon's socket for the host's clients."""
    for_tasks: Path
    """The daemon's socket for tasks."""

    def redirected(self, config: Json) -> Json:
        """Returns the configuration with its Docker socket mounts pointed at the socket that its label
        selects.

        Raises TaskRejected or OSError.
        """
        choice = config["Labels"].get(SOCKET_LABEL, "swarm")
        if choice not in ("swarm", "engine"):
            raise TaskRejected(f'invalid label {SOCKET_LABEL}={choice}: want "swarm" or "engine"')
        desired = self.for_tasks if choice == "swarm" else self.engine
        if not desired.is_socket():
            return config
        requested_mounts = config["HostConfig"]["Mounts"]
        mounts = [
            replacement
            for mount in requested_mounts
            for replacement in self._redirected(mount, desired, requested_mounts)
        ]
        if mounts != requested_mounts and desired == self.for_tasks:
            # Whoever could use the engine's socket in the container can use this one, and nobody else.
            engine = self.engine.stat()
            os.chown(desired, -1, engine.st_gid)
            desired.chmod(stat.S_IMODE(engine.st_mode))
        return config | {"HostConfig": config["HostConfig"] | {"Mounts": mounts}}

    def is_cut_off(self, inspected: Mapping[str, Any]) -> bool:
        """Whether a running container has mounted a socket of the daemon that was since removed."""
        ours = {os.path.realpath(path) for path in (self.swarm, self.for_tasks)}
        sources = {os.path.realpath(mount.get("Source") or "/") for mount in inspected.get("Mounts") or ()}
        removed = tuple(f"/{Path(path).name}//deleted" for path in ours & sources)
        with contextlib.suppress(OSError):
            if removed:
                mounts = Path(f"/proc/{inspected['State']['Pid']}/mountinfo").read_text(errors="replace")
                return any(line.split()[3].endswith(removed) for line in mounts.splitlines())
        return False

    def _redirected(self, mount: Json, desired: Path, requested_mounts: list[Json]) -> list[Json]:
        """Returns the mounts that replace `mount`, so that a Docker socket in it becomes `desired`."""
        if mount.get("Type", "bind") != "bind":
            return [mount]
        source = Path(os.path.realpath(mount.get("Source") or "/"))
        sockets = {Path(os.path.realpath(path)) for path in (self.engine, *USUAL_PATHS)}
        if source in sockets:
            return [mount | {"Source": str(desired)}]
        # A mount of the directory. Where it is shared, a mount inside it would show on the host too.
        if "shared" in (mount.get("BindOptions") or {}).get("Propagation", ""):
            return [mount]
        inside = sorted(path.name for path in sockets if path.parent == source and path.is_socket())
        targets = [PurePosixPath(mount["Target"], name) for name in inside]
        taken = {PurePosixPath(other["Target"]) for other in requested_mounts}
        added = {"Type": "bind", "Source": str(desired), "ReadOnly": True}
        return [mount, *(added | {"Target": str(target)} for target in targets if target not in taken)]
