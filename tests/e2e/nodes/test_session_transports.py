"""The transport of agent sessions while a real swarm grows past 100 nodes and shrinks again."""

import asyncio

import pytest

from swarmlet.transport.bootstrap import join
from tests.e2e.labs import Commands


def transports(lab: Commands) -> set[str]:
    template = "{{.Swarm.SessionTransport}}"
    return {lab.swarmlet("system", "info", "--format", template, node=name).strip() for name in lab.status()}


async def join_without_daemons(address: str, token: str, count: int) -> list[str]:
    return [(await join(address, token, timeout_seconds=60))[0].node_id for _ in range(count)]


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_sessions_switch_from_grpc_to_the_stream_transport_and_back_with_no_node_going_down(
    healthy_lab: Commands,
) -> None:
    healthy_lab.create("stays", replicas=3)
    leader = healthy_lab.leader()
    tasks = {task["ID"] for task in healthy_lab.tasks("stays")}
    nodes = healthy_lab.nodes(leader)
    token = healthy_lab.swarmlet("swarm", "join-token", "-q", "worker").strip()
    healthy_lab.until(lambda: transports(healthy_lab) == {"grpc"}, "all sessions over gRPC")
    assert " Session Transport: grpc\n" in healthy_lab.swarmlet("system", "info")

    added = asyncio.run(join_without_daemons(nodes[0].manager_status.addr, token, 100 - len(nodes)))
    try:
        healthy_lab.until(lambda: transports(healthy_lab) == {"stream"}, "all sessions on the stream")
    finally:
        healthy_lab.swarmlet("node", "rm", "--force", *added)
    healthy_lab.until(lambda: transports(healthy_lab) == {"grpc"}, "all sessions over gRPC again")

    assert {task["ID"] for task in healthy_lab.tasks("stays")} == tasks
    assert {node.id: node.status for node in healthy_lab.nodes(leader)} == {
        node.id: node.status for node in nodes
    }
