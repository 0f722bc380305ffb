"""The real agent and Docker runtime of one node, between a fake manager and the fake engine."""

import asyncio
import shutil
import tempfile
from contextlib import asynccontextmanager, nullcontext
from copy import deepcopy
from functools import wraps
from pathlib import Path

import pytest

from swarmlet.agent import agent
from swarmlet.agent.ports import watcher
from swarmlet.api import pb
from swarmlet.runtime import procfs, task_files
from swarmlet.runtime.docker import runtime as docker_runtime
from swarmlet.runtime.docker.config import TASK_ID_LABEL
from swarmlet.runtime.docker.images import pulls
from swarmlet.runtime.docker.volumes import inventory
from tests.builders import a_secret, a_service, a_task
from tests.fake_engine.engine import EPOCH, Program
from tests.fake_engine.transport import URL, fake_transport
from tests.sim.harness.world.clock import run_virtually
from tests.unit.agent.fakes import NODE_ID, FakeManager, make_agent

SECRET = a_secret()
SECRETS = [{"secret_id": SECRET.id, "secret_name": "key", "file": {"name": "key"}}]


class Node:
    """Only for virtual time, and for a test with a single coroutine: all others count as the daemon's."""

    def __init__(self, transport, directory):
        self.transport, self.engine = transport, transport.engine
        self.directory, self.memory = directory, directory / "memory"
        self.memory.mkdir()
        self.tasks, self.statuses = {}, {}
        self.agent_options = {}
        self._test = asyncio.current_task()

    def start(self):
        self.transport.is_dead = False
        self.manager = _Manager(self)
        self.runtime = docker_runtime.DockerRuntime(URL, owner=NODE_ID, hostname="host1")
        self.runtime.set_overlay_support("", "nftables", "")
        self.agent = make_agent(self.manager, self.runtime, self.directory, **self.agent_options)
        self.runtime.engine_changed = self.agent.describe_again
        self.running = asyncio.create_task(self.agent.run())

    def crash(self):
        """Ends the daemon at once. The next `sleep` starts a new one."""
        self.transport.is_dead = True
        for task in asyncio.all_tasks() - {self._test}:
            task.cancel()

    def reboot(self):
        self.crash()
        self.engine.reboot()
        for directory in self.memory.iterdir():
            shutil.rmtree(directory)

    async def sleep(self, seconds):
        await self.until(lambda: False, seconds)

    async def until(self, condition, seconds=30):
        """Returns whether the condition comes true in time. Restarts the daemon whenever it has crashed."""
        for _ in range(round(2 * seconds)):
            if self.transport.is_dead:
                await asyncio.sleep(0.5)
                assert asyncio.all_tasks() == {self._test}, "work has outlived its cancellation"
                self.start()
            await asyncio.sleep(0.5)
            if not self.transport.is_dead and condition():
                return True
        return False

    def add(
        self, name="db", desired=pb.TASK_STATE_RUNNING, networks=(), stop_seconds=0, is_job=False, **container
    ):
        """Assigns a task for the first slot of the service."""
        labels = {"stop_seconds": str(stop_seconds)}
        spec = {"container_spec": {"image": "app:1", "labels": labels, **container}}
        task = a_task(a_service(name, id=name), 1, pb.TASK_STATE_ASSIGNED, desired, NODE_ID, spec=spec)
        task.id = f"{name}{len(self.statuses)}"
        if is_job:
            task.job_iteration.SetInParent()
        for network in networks:
            task.networks_attachments.add(network=network, addresses=["10.0.1.5/24"])
        self.tasks[task.id], self.statuses[task.id] = task, deepcopy(task.status)
        self.send_tasks()
        return task

    async def run(self, *arguments, **options):
        """Adds a task, and returns it once it has its desired state."""
        task = self.add(*arguments, **options)
        assert await self.until(lambda: self.state(task) == task.desired_state), self.statuses[task.id]
        return task

    def desire(self, task, state):
        task.desired_state = state
        self.send_tasks()

    def delete(self, *tasks):
        for task in tasks:
            del self.tasks[task.id]
        self.send_tasks()

    def send_tasks(self):
        for task in self.tasks.values():
            task.status.CopyFrom(self.statuses[task.id])
        self.manager.assign(*self.tasks.values(), complete=True, secrets=[SECRET])

    def state(self, task):
        return self.statuses[task.id].state

    def programs(self, task):
        return [
            program
            for program in self.engine.programs.values()
            if program.container["Config"]["Labels"].get(TASK_ID_LABEL) == task.id
        ]

    def program(self, task):
        """Returns the program of the task's last container; one that never ran if it has had none."""
        return (self.programs(task) or [Program({"State": {"Running": False}})])[-1]

    def leftovers(self):
        """Returns, by place, all that the engine, the disk and the daemon keep for tasks."""
        # A probe of the log settings has no labels. It may stay until the next one replaces it.
        containers = self.engine.containers.values()
        places = {
            "containers": [container["Name"] for container in containers if container["Config"]["Labels"]],
            "networks": self.engine.networks,
            "secrets": self.memory.iterdir(),
            "records": (self.directory / "tasks").iterdir(),
            "machines": self.agent._worker.machines(),
            "known tasks": self.runtime.tasks,
            "known containers": self.runtime._containers,
            "ended containers": self.runtime.ended.task_ids,
            "users of networks": [task.id for task in self.runtime.networks.tasks()],
        }
        return {place: found for place, items in places.items() if (found := list(items))}


class _Manager(FakeManager):
    """Begins each session with all of the node's tasks."""

    def __init__(self, node):
        super().__init__()
        self._node = node
        self.statuses = node.statuses
        self.heartbeat_seconds = 600
        self.descriptions = []

    async def receive(self, message):
        await super().receive(message)
        if message.HasField("hello"):
            info = pb.SessionInfo(heartbeat_period_ns=self.heartbeat_seconds * 10**9)
            self.say(pb.ManagerMessage(session=info))
            self._node.send_tasks()
        elif message.HasField("description"):
            self.descriptions.append(message.description)


@asynccontextmanager
async def a_node():
    """Yields a node whose daemon is starting."""
    with (
        tempfile.TemporaryDirectory() as directory,
        fake_transport() as transport,
        pytest.MonkeyPatch.context() as patch,
    ):
        node = Node(transport, Path(directory))
        patch.setattr(task_files, "memory_directories", lambda: [node.memory])
        patch.setattr(task_files, "is_in_memory", lambda _: True)
        patch.setattr(agent, "DESCRIBE_SECONDS", 600)
        patch.setattr(procfs, "boot_time", lambda: EPOCH + node.engine.booted_at)
        patch.setattr(pulls, "_now", asyncio.get_running_loop().time)
        patch.setattr(docker_runtime, "routed_subnets", frozenset)
        patch.setattr(inventory, "read_mounts", pb.VolumeInventory)
        patch.setattr(watcher, "open_sockets", lambda *_: nullcontext())
        node.start()
        try:
            yield node
        finally:
            node.crash()
            await asyncio.sleep(1)


@pytest.fixture
def node():
    """A placeholder, which `on_a_node` replaces."""


def on_a_node(test):
    async def main(arguments):
        async with a_node() as node:
            await test(**arguments | {"node": node})

    return wraps(test)(lambda **arguments: run_virtually(lambda: main(arguments)))
