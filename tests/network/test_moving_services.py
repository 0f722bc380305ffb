"""Services move between two hosts with engines: by a rebalance under requests, and with their volumes."""

import asyncio
import sys
from collections import Counter

import pytest

from swarmlet.lab.loadgen import LoadGenerator
from tests.e2e.conftest import running_hosts

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(600)]

IMAGE = "base:1"
SLOW_SERVER = (
    *("--health-cmd", "busybox wget -q -O /dev/null http://127.0.0.1/hostname", "--health-interval", "1s"),
    *(
        "--health-start-period",
        "1m",
        IMAGE,
        "sh",
        "-c",
        "busybox sleep 2; exec busybox httpd -f -p 80 -h /etc",
    ),
)
IDLE = (IMAGE, "busybox", "sleep", "3600")


@pytest.fixture(scope="module")
def lab():
    with running_hosts("--managers", "1", "--workers", "1", images=[IMAGE]) as lab:
        yield lab


def nodes_of(lab, *services):
    return Counter(task["Node"] for service in services for task in lab.tasks(service))


def create_on_manager(lab, services):
    lab.swarmlet("node", "update", "--availability", "pause", "worker1")
    for name, words in services.items():
        lab.create(name, *words)
    lab.swarmlet("node", "update", "--availability", "active", "worker1")


async def test_services_with_one_replica_are_rebalanced_without_a_lost_request(lab):
    ports = {"one": 8001, "two": 8002, "three": 8003}
    services = {name: ("--publish", f"{port}:80", *SLOW_SERVER) for name, port in ports.items()}
    services["db"] = ("--pin-volumes", "--mount", "source=rows,target=/rows", *IDLE)
    await asyncio.to_thread(create_on_manager, lab, services)
    urls = [
        f"http://{node['address']}:{port}/hostname"
        for node in lab.status().values()
        for port in ports.values()
    ]

    async with LoadGenerator(urls, rate=30) as load:
        said = await asyncio.to_thread(lab.swarmlet, "service", "rebalance", errors=True, timeout=240)
        await asyncio.to_thread(lab.until, lambda: containers(lab, "manager1") == 2, "the old ones stopped")

    sys.stdout.write(f"{said}{load.outcome.ok} requests were answered\n")
    assert load.outcome.examples == [] and len(load.outcome.bodies) == 5
    assert said.count("has moved from manager1 to worker1") == 2
    assert nodes_of(lab, *ports) == {"manager1": 1, "worker1": 2} and nodes_of(lab, "db") == {"manager1": 1}


def containers(lab, host):
    return len(lab.lab("exec", host, "--", "docker", "ps", "-q").split())


def test_a_service_moves_with_both_volumes_and_starts_once_more(lab):
    mounts = ("--mount", "source=first,target=/first", "--mount", "source=second,target=/second")
    notes_starts = "echo start >>/first/log; echo start >>/second/log; exec busybox sleep 3600"
    create_on_manager(lab, {"app": ("--pin-volumes", *mounts, IMAGE, "sh", "-c", notes_starts)})

    said = lab.swarmlet("volume", "move", "first", "worker1", errors=True, timeout=240)

    sys.stdout.write(said)
    assert "so the move includes second" in said and nodes_of(lab, "app") == {"worker1": 1}
    logs = lab.swarmlet("service", "exec", "app", "busybox", "cat", "/first/log", "/second/log")
    assert logs.split() == ["start"] * 4
