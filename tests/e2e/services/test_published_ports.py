"""Published ports of a service that runs: added, changed and removed as a user types it.

The tasks are programs here, which the daemons publish.
"""

import asyncio
import socket

from swarmlet.lab.cluster import Lab
from swarmlet.lab.loadgen import LoadGenerator
from tests.clusters.port_changes import changing
from tests.e2e.labs import Commands, web_command


def answers(healthy_lab: Commands, port: int) -> dict[str, bool]:
    """By node: whether its published port answers now."""

    async def ask(address: str) -> bool:
        return (await LoadGenerator([f"http://{address}:{port}/"], rate=1, timeout=3).once()).ok == 1

    async def ask_all() -> dict[str, bool]:
        nodes = {name: node["address"] for name, node in healthy_lab.status().items()}
        return dict(zip(nodes, await asyncio.gather(*map(ask, nodes.values())), strict=True))

    return asyncio.run(ask_all())


def test_ports_of_a_running_service_change_and_its_tasks_stay(healthy_lab: Commands) -> None:
    healthy_lab.create("ported", "--publish", "18080:8000", *web_command(8000))
    (before,) = healthy_lab.tasks("ported")

    healthy_lab.swarmlet(
        "service", "update", "--publish-rm", "18080:8000", "--publish-add", "18081:8000", "ported"
    )
    assert set(answers(healthy_lab, 18081).values()) == {True}
    assert set(answers(healthy_lab, 18080).values()) == {False}

    healthy_lab.swarmlet("service", "update", "--publish-add", "18082:8000", "ported")
    assert set(answers(healthy_lab, 18082).values()) == set(answers(healthy_lab, 18081).values()) == {True}

    assert [task["ID"] for task in healthy_lab.tasks("ported")] == [before["ID"]]


def test_a_port_in_host_mode_is_published_where_the_task_is(healthy_lab: Commands) -> None:
    healthy_lab.create("hosted", "--publish", "mode=host,published=18090,target=8000", *web_command(8000))
    (task,) = healthy_lab.tasks("hosted")
    assert task["Ports"] == "*:18090->8000/tcp"
    assert {name for name, answered in answers(healthy_lab, 18090).items() if answered} == {task["Node"]}

    healthy_lab.swarmlet(
        *("service", "update", "--publish-rm", "mode=host,published=18090,target=8000"),
        *("--publish-add", "mode=host,published=18091,target=8000", "hosted"),
    )

    (task,) = healthy_lab.tasks("hosted")
    assert {name for name, answered in answers(healthy_lab, 18091).items() if answered} == {task["Node"]}
    assert set(answers(healthy_lab, 18090).values()) == {False}


def test_no_request_is_lost_while_published_ports_change(healthy_lab: Commands) -> None:
    async def play() -> None:
        lab = Lab.load(healthy_lab.directory)
        async with changing(lab, seed=7, rate=10, in_containers=False) as service:
            for _ in range(6):
                await service.change()
        assert [each for outcome in service.outcomes.values() for each in outcome.examples] == []
        assert service.replaced == 0
        assert {"tcp, ingress", "tcp, ingress, preserve", "udp, ingress"} <= service.outcomes.keys()

    asyncio.run(play())


UDP_SERVER = """
import socket, sys
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind((sys.argv[1], 8053))
while True:
    data, client = server.recvfrom(99)
    server.sendto(bytes([data[0]]), client)
"""


def test_a_udp_server_that_crashes_on_an_empty_datagram_answers_its_first_query(
    healthy_lab: Commands,
) -> None:
    output = healthy_lab.swarmlet(
        *("service", "create", "--no-resolve-image", "--name", "strict", "--restart-condition", "none"),
        *("-p", "18053-18055:8053-8055/udp", "-p", "mode=host,published=18056,target=8053,protocol=udp"),
        *("strict", "python3", "-c", UDP_SERVER, "{{.Task.Address}}"),
        errors=True,
    )

    assert output.count("nothing listens") == 1 and "nothing listens on port 8054-8055/udp" in output
    (task,) = healthy_lab.tasks("strict")
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(10)
        for name, node in healthy_lab.status().items():
            for port in (18053, 18056) if name == task["Node"] else (18053,):
                client.sendto(b"?", (node["address"], port))
                assert client.recv(1) == b"?"
