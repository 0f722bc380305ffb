"""What people do to a task's container with the engine's own commands."""

import asyncio
import uuid
from collections.abc import Awaitable, Callable, Iterator
from datetime import UTC, datetime, timedelta

import docker
import pytest

from swarmlet.agent.reporter import Reporter
from swarmlet.agent.worker import Worker
from swarmlet.api import pb
from swarmlet.https.agent.routers import Routers
from swarmlet.runtime.docker.config import OWNER_LABEL, TASK_ID_LABEL
from swarmlet.runtime.docker.runtime import DockerRuntime
from tests.builders import a_network
from tests.engine.daemons import Daemon, daemon, make_task
from tests.engine.engine import PrivateEngine
from tests.simulated import MemoryJournal, NoProxy
from tests.unit.runtime.builders import eventually

__all__ = ["daemon"]

pytestmark = pytest.mark.engine


@pytest.fixture
def client(engine_url: str) -> Iterator[docker.APIClient]:
    client = docker.APIClient(base_url=engine_url, version="auto")
    yield client
    client.close()


class Node:
    """A worker with the engine, and what its tasks share."""

    def __init__(self, runtime: DockerRuntime, client: docker.APIClient) -> None:
        self.runtime = runtime
        self.client = client
        self.volume = f"data-{uuid.uuid4().hex[:12]}"
        self.journal = MemoryJournal()
        self.worker = self._new_worker(runtime)

    def restart_daemon(self, runtime: DockerRuntime) -> None:
        self.worker = self._new_worker(runtime)

    def _new_worker(self, runtime: DockerRuntime) -> Worker:
        worker = Worker(
            runtime=runtime,
            network=NoProxy(),
            journal=self.journal,
            reporter=Reporter(),
            hooks=Routers(),
            now=lambda: datetime.now(UTC),
        )
        worker.has_had_session.set()
        return worker

    def task(self, **container: object) -> pb.Task:
        """A task of the one slot: a writer on the volume."""
        mount = pb.Mount(type=pb.MOUNT_TYPE_VOLUME, source=self.volume, target="/data")
        task = make_task("sleep", "600", mounts=[mount], stop_grace_period_ns=10**8, **container)
        task.desired_state = pb.TASK_STATE_RUNNING
        task.status.state = pb.TASK_STATE_ASSIGNED
        return task

    def remove(self, task: pb.Task) -> None:
        self.worker.apply(pb.Assignments(removed_task_ids=[task.id]))

    def wish(self, task: pb.Task, desired: pb.TaskState.ValueType) -> None:
        wanted = pb.Task()
        wanted.CopyFrom(task)
        wanted.desired_state = desired
        self.worker.apply(pb.Assignments(tasks=[wanted]))

    async def reached(self, task: pb.Task, state: pb.TaskState.ValueType) -> str:
        """Returns the id of its container."""
        machine = self.worker.machine(task.id)
        assert machine is not None
        async with asyncio.timeout(60):
            await machine.reached(state)
        assert machine.status.state == state, machine.status
        return machine.status.container_status.container_id

    def writers(self) -> list[str]:
        """The tasks whose containers run on the volume."""
        found = self.client.containers(filters={"volume": self.volume})
        return [entry["Labels"]["com.docker.swarm.task.id"] for entry in found]

    def lives(self, since: datetime) -> list[tuple[str, str]]:
        """What started and ended, with its task."""
        filters = {
            "type": "container",
            "event": ["start", "die"],
            "label": f"{OWNER_LABEL}={self.runtime.owner}",
        }
        events = self.client.events(
            since=since, until=datetime.now(UTC) + timedelta(seconds=1), filters=filters, decode=True
        )
        return [(event["Action"], event["Actor"]["Attributes"][TASK_ID_LABEL]) for event in events]

    def only(self, *tasks: pb.Task) -> Callable[[], Awaitable[bool]]:
        desired = [task.id for task in tasks]

        async def holds() -> bool:
            return await asyncio.to_thread(self.writers) == desired

        return holds


@pytest.fixture
async def node(daemon: Daemon, client: docker.APIClient) -> Node:
    return Node(daemon(), client)


async def by_hand(act: Callable[[], object]) -> None:
    await asyncio.to_thread(act)


async def test_a_manually_restarted_container_does_not_keep_running_beside_its_replacement(
    node: Node, client: docker.APIClient
) -> None:
    first, second = node.task(), node.task()
    node.wish(first, pb.TASK_STATE_RUNNING)
    container = await node.reached(first, pb.TASK_STATE_RUNNING)

    await by_hand(lambda: client.restart(container, timeout=0))

    await node.reached(first, pb.TASK_STATE_FAILED)
    node.wish(second, pb.TASK_STATE_RUNNING)
    await node.reached(second, pb.TASK_STATE_RUNNING)
    await eventually(node.only(second))
    await by_hand(lambda: client.start(container))
    await eventually(node.only(second))


async def test_container_started_by_hand_is_stopped_if_its_desired_state_is_ready(
    node: Node, client: docker.APIClient
) -> None:
    first, second = node.task(), node.task()
    node.wish(first, pb.TASK_STATE_RUNNING)
    await node.reached(first, pb.TASK_STATE_RUNNING)
    node.wish(second, pb.TASK_STATE_READY)
    container = await node.reached(second, pb.TASK_STATE_READY)

    await by_hand(lambda: client.start(container))

    await eventually(node.only(first))


async def test_a_paused_container_can_be_stopped(node: Node, client: docker.APIClient) -> None:
    task = node.task()
    node.wish(task, pb.TASK_STATE_RUNNING)
    container = await node.reached(task, pb.TASK_STATE_RUNNING)
    await by_hand(lambda: client.pause(container))

    node.wish(task, pb.TASK_STATE_SHUTDOWN)

    await node.reached(task, pb.TASK_STATE_SHUTDOWN)
    await eventually(node.only())


async def test_a_container_started_while_the_daemon_was_down_is_stopped(
    node: Node, client: docker.APIClient, daemon: Daemon
) -> None:
    task = node.task()
    node.wish(task, pb.TASK_STATE_RUNNING)
    container = await node.reached(task, pb.TASK_STATE_RUNNING)
    await by_hand(lambda: client.kill(container))
    await node.reached(task, pb.TASK_STATE_FAILED)
    await node.worker.stop()
    await node.runtime.close()
    await by_hand(lambda: client.start(container))

    node.restart_daemon(daemon())
    await node.worker.start(pb.NodeDescription())

    await eventually(node.only())


async def test_a_task_of_a_recreated_service_waits_for_the_removed_services_task_to_end(
    node: Node, client: docker.APIClient
) -> None:
    begun = datetime.now(UTC)
    first, second = node.task(), node.task()
    first.spec.container_spec.stop_grace_period_ns = 2 * 10**9
    second.service_id = "made-anew"
    node.wish(first, pb.TASK_STATE_RUNNING)
    await node.reached(first, pb.TASK_STATE_RUNNING)

    node.remove(first)
    node.wish(second, pb.TASK_STATE_RUNNING)

    await node.reached(second, pb.TASK_STATE_RUNNING)
    assert await asyncio.to_thread(node.lives, begun) == [
        ("start", first.id), ("die", first.id), ("start", second.id),
    ]  # fmt: skip


async def test_task_waits_for_its_predecessor_when_the_engine_comes_back(
    private_engine: PrivateEngine,
) -> None:
    client = docker.APIClient(base_url=private_engine.url, version="auto")
    runtime = DockerRuntime(private_engine.url, owner="engine-killer-2", hostname="host1")
    node = Node(runtime, client)
    first, early, late = node.task(), node.task(), node.task()
    node.wish(first, pb.TASK_STATE_RUNNING)
    await node.reached(first, pb.TASK_STATE_RUNNING)

    await asyncio.to_thread(private_engine.kill)
    node.wish(first, pb.TASK_STATE_SHUTDOWN)
    node.wish(early, pb.TASK_STATE_RUNNING)
    await node.reached(early, pb.TASK_STATE_FAILED)
    begun = datetime.now(UTC)
    await asyncio.to_thread(lambda: private_engine.start(live_restore=True))
    node.wish(late, pb.TASK_STATE_RUNNING)

    await node.reached(late, pb.TASK_STATE_RUNNING)
    assert await asyncio.to_thread(node.lives, begun) == [("die", first.id), ("start", late.id)]
    await node.worker.remove_all()
    await runtime.close()
    client.close()


@pytest.mark.parametrize("pruned", ["container", "network", "container and network"])
async def test_a_task_starts_although_a_prune_has_removed_what_it_had_prepared(
    node: Node, client: docker.APIClient, pruned: str
) -> None:
    task = node.task()
    network = a_network(f"net-{task.id}", driver_configuration=pb.Driver(name="bridge"))
    task.networks_attachments.add(network=network)
    node.wish(task, pb.TASK_STATE_READY)
    container = await node.reached(task, pb.TASK_STATE_READY)
    if "container" in pruned:
        await by_hand(lambda: client.remove_container(container))
    if "network" in pruned:
        await by_hand(lambda: client.remove_network(network.spec.name))

    node.wish(task, pb.TASK_STATE_RUNNING)

    await node.reached(task, pb.TASK_STATE_RUNNING)
    assert await node.only(task)()
    node.wish(task, pb.TASK_STATE_SHUTDOWN)
    await node.reached(task, pb.TASK_STATE_SHUTDOWN)
    await node.runtime.networks.leave()
