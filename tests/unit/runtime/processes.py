"""Starts and inspects tasks of the process runtime."""

from collections.abc import Callable

from swarmlet.api import pb
from swarmlet.runtime import procfs
from swarmlet.runtime.process.runtime import ProcessController, ProcessRuntime
from tests.unit.runtime.builders import RESOURCES, no_progress

type Daemon = Callable[[], ProcessRuntime]


async def started(runtime: ProcessRuntime, task: pb.Task) -> ProcessController:
    controller = runtime.controller(task, RESOURCES, no_progress)
    await controller.prepare()
    await controller.start()
    return controller


def pid_of(controller: ProcessController) -> int:
    status = controller.container_status()
    assert status is not None
    return status.pid


def exit_code_of(controller: ProcessController) -> int:
    status = controller.container_status()
    assert status is not None
    return status.exit_code


async def output_of(controller: ProcessController) -> str:
    options = pb.LogOptions(stdout=True, stderr=True, tail=-1)
    return "\n".join([record.data.decode() async for record in controller.logs(options)])


def is_running(pid: int) -> bool:
    return any(record.pid == pid for record in procfs.living_processes())
