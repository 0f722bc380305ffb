"""A reconnecting agent sends digests of its table, and retains the parts marked as kept."""

from pathlib import Path

from swarmlet.api import pb
from swarmlet.network.table import EndpointTable
from tests.simulated import NoProxy, SimulatedRuntime
from tests.unit.agent.fakes import FakeManager, an_agent, assigned


class _Network(NoProxy):
    def __init__(self) -> None:
        self.services: list[str] = []
        self.nodes: list[str] = []

    async def apply(self, table: EndpointTable) -> None:
        self.services = [service.service_id for service in table.services]
        self.nodes = list(table.nodes)


def _told(manager: FakeManager) -> int:
    return manager.assign(
        complete=True,
        services=[pb.ServiceEndpoints(service_id=i) for i in ("published", "near")],
        nodes=[pb.NodeAddress(node_id="node2")],
        services_digest=b"s1",
        nodes_digest=b"n1",
    )


async def test_a_reconnected_agent_retains_the_services_and_nodes_that_the_manager_marks_as_kept(
    tmp_path: Path,
) -> None:
    manager, network = FakeManager(), _Network()

    async with an_agent(manager, SimulatedRuntime("h"), tmp_path, network):
        version = _told(manager)
        await manager.until(lambda: version in manager.applied)
        manager.hang_up()
        await manager.until(lambda: len(manager.hellos) == 2)
        version = manager.assign(
            complete=True,
            kept_service_ids=["published"],
            keeps_nodes=True,
            services=[pb.ServiceEndpoints(service_id="new")],
        )
        await manager.until(lambda: version in manager.applied)

    output = [(hello.services_digest, hello.nodes_digest) for hello in manager.hellos]
    assert output == [(b"", b""), (b"s1", b"n1")]
    assert network.services == ["published", "new"]
    assert network.nodes == ["node2"]


async def test_an_agent_requests_the_full_table_if_it_lacks_a_service_marked_as_kept(tmp_path: Path) -> None:
    manager, network = FakeManager(), _Network()

    async with an_agent(manager, SimulatedRuntime("h"), tmp_path, network):
        version = _told(manager)
        await manager.until(lambda: version in manager.applied)
        manager.assign(complete=True, kept_service_ids=["unknown"])
        await manager.until(lambda: len(manager.hellos) == 2)

    assert not manager.hellos[1].services_digest
    assert not manager.hellos[1].nodes_digest


async def test_the_checked_after_field_is_carried_into_a_tasks_next_status(tmp_path: Path) -> None:
    manager, task = FakeManager(), assigned(pb.TASK_STATE_READY)
    info = pb.SessionInfo(heartbeat_period_ns=10**9)
    info.node.status.returned_at.FromSeconds(1000)

    async with an_agent(manager, SimulatedRuntime("h"), tmp_path):
        manager.assign(task, complete=True)
        await manager.until_state(task, pb.TASK_STATE_READY)
        manager.say(pb.ManagerMessage(session=info))
        manager.assign(task, complete=True)
        await manager.until(lambda: manager.statuses[task.id].HasField("checked_after"))

        task.desired_state = pb.TASK_STATE_RUNNING
        manager.assign(task)
        status = await manager.until_state(task, pb.TASK_STATE_RUNNING)

    assert status.checked_after == info.node.status.returned_at
