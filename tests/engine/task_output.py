"""Reads the output of a task's container."""

from swarmlet.api import pb
from swarmlet.runtime.base import LogRecord
from swarmlet.runtime.docker.controller import DockerController


async def lines_of(controller: DockerController, **options: object) -> list[LogRecord]:
    requested = pb.LogOptions(**{"stdout": True, "stderr": True, "tail": -1, **options})  # type: ignore[arg-type]
    return [record async for record in controller.logs(requested)]


async def output_of(controller: DockerController) -> str:
    return "\n".join(record.data.decode() for record in await lines_of(controller))
