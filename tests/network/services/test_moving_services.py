"""Services move between two hosts with engines: by a rebalance under requests, and with their volumes."""

import asyncio
import sys
import time
from collections import Counter

import pytest

from swarmlet.lab.loadgen import LoadGenerator
from tests.e2e.labs import running_hosts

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


async def test_a_rebalance_fills_an_empty_node_and_only_single_stop_first_replicas_lose_requests(lab):
    ports = {"one": 8001, "two": 8002, "several": 8003}
    flags = {"one": ("--update-order", "start-first"), "two": ("--update-order", "start-first")}
    services = {
        name: (*flags.get(name, ("--replicas", "4")), "--publish", f"{port}:80", *SLOW_SERVER)
        for name, port in ports.items()
    }
    for name in ("db1", "db2"):
        services[name] = ("--pin-volumes", "--mount", f"source={name},target=/rows", *IDLE)
    services["beat"] = IDLE
    services["fixed"] = ("--constraint", "node.role==manager", *IDLE)
    await asyncio.to_thread(create_on_manager, lab, services)
    urls = [
        f"http://{node['address']}:{port}/hostname"
        for node in lab.status().values()
        for port in ports.values()
    ]
    began = f"{time.time():.3f}"

    async with LoadGenerator(urls, rate=30) as load:
        said = await asyncio.to_thread(lab.swarmlet, "service", "rebalance", errors=True, timeout=240)
        await asyncio.to_thread(lab.until, lambda: containers(lab, "manager1") == 5, "the old ones stopped")

    sys.stdout.write(f"{said}{load.outcome.ok} requests were answered\n")
    assert load.outcome.examples == [] and load.outcome.ok
    assert nodes_of(lab, "several") == {"manager1": 2, "worker1": 2}
    assert nodes_of(lab, "one", "two", "beat") == {"worker1": 3}
    assert nodes_of(lab, "db1", "db2") == {"manager1": 2}
    assert -1 < said.find("stops for a moment if it is moved: beat, fixed.") < said.find("has moved")
    assert event_time(lab, "manager1", "die", began) < event_time(lab, "worker1", "start", began)
    lab.swarmlet("service", "rm", *services)


def event_time(lab, host, event, since):
    """When the container of the service `beat` had that event."""
    words = f"--since {since} --until {time.time():.3f} --filter type=container --filter event={event}"
    events = lab.shell(
        host, f"docker events {words} --format '{{{{.TimeNano}}}} {{{{.Actor.Attributes.name}}}}'"
    )
    (line,) = (line for line in events.splitlines() if " beat." in line)
    return int(line.split()[0])


def containers(lab, host):
    return len(lab.lab("exec", host, "--", "docker", "ps", "-q").split())


def test_a_service_moves_with_both_volumes_and_restarts_only_once(lab):
    mounts = ("--mount", "source=first,target=/first", "--mount", "source=second,target=/second")
    notes_starts = "echo start >>/first/log; echo start >>/second/log; exec busybox sleep 3600"
    create_on_manager(lab, {"app": ("--pin-volumes", *mounts, IMAGE, "sh", "-c", notes_starts)})

    said = lab.swarmlet("volume", "move", "first", "worker1", errors=True, timeout=240)

    sys.stdout.write(said)
    assert "so the move includes second" in said and nodes_of(lab, "app") == {"worker1": 1}
    logs = lab.swarmlet("service", "exec", "app", "busybox", "cat", "/first/log", "/second/log")
    assert logs.split() == ["start"] * 4
