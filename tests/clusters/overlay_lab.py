"""Three hosts with an engine each, and containers of Python programs on overlays.

Needs root and what `lab up --hosts` needs.
"""

import asyncio
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import docker

from swarmlet.api import pb
from swarmlet.lab.cluster import Lab
from tests import debians, host_files
from tests.clusters.temporary_lab import fresh_lab
from tests.engine.engine import root_file_system

IMAGE = "mesh-test:1"
SERVICE_LABEL = "com.docker.swarm.service.name"
MACHINE_PYTHON = str(Path(sys.executable).resolve())
PYTHON = MACHINE_PYTHON if debians.is_machine() else "/usr/bin/python3"
"""The interpreter of hosts on the default root, also in containers with `python_mounts`."""


@asynccontextmanager
async def overlay_lab(*, managers: int = 1, workers: int = 2, image: str = IMAGE) -> AsyncIterator[Lab]:
    """A lab of hosts whose engines have `image`, with busybox."""
    async with fresh_lab(managers=managers, workers=workers, runtime="docker", hosts=True) as lab:
        with tempfile.NamedTemporaryFile(suffix=".tar") as file:
            Path(file.name).write_bytes(root_file_system())
            await asyncio.to_thread(lab.load_image, Path(file.name), image)
        yield lab


def python_mounts(program: str, debian: str = "") -> dict[str, str]:
    """What a container needs to run a file of ours as /NAME.py, by where it is in the container.

    The host's own Python, with what it is linked to: no registry is asked for one.
    """
    prefix = sys.base_prefix if debians.is_machine(debian) else "/usr"
    targets = {
        prefix: prefix,
        "/lib": "/lib",
        "/lib64": "/lib64",
        "/usr/lib": "/usr/lib",
        inside(program): host_files.visible(program),
    }
    return {target: str(Path(path).resolve()) for target, path in targets.items() if Path(path).exists()}


def inside(program: str) -> str:
    """Where `python_mounts` puts a program."""
    return f"/{Path(program).name}"


def mount_python(spec: pb.ServiceSpec, program: str) -> None:
    for target, source in python_mounts(program).items():
        spec.task_template.container_spec.mounts.add(
            type=pb.MOUNT_TYPE_BIND, source=source, target=target, read_only=True
        )


def container_namespace(lab: Lab, node: str, service: str) -> Path:
    """The network namespace of a service's only container on a host. Blocks."""
    engine: Any = docker.APIClient(
        f"unix://{lab.layout.node(node).directory / 'docker.sock'}", version="auto"
    )
    try:
        filters = {"label": f"{SERVICE_LABEL}={service}", "status": "running"}
        (container,) = engine.containers(filters=filters)
        sandbox = engine.inspect_container(container["Id"])["NetworkSettings"]["SandboxKey"]
    finally:
        engine.close()
    # As the host's own processes see the path: its mounts are private.
    (daemon,) = lab.daemon_pids(node)
    return Path(f"/proc/{daemon}/root{sandbox}")
