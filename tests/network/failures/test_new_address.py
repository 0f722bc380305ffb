"""A worker whose host gets another address, as with a new DHCP lease."""

import asyncio
import json
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from swarmlet.lab.cluster import Lab
from swarmlet.lab.hostinit import Plan
from tests.e2e.labs import Commands, running_lab
from tests.engine.engine import EngineMissing, root_file_system

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(600)]

IMAGE, WORKER = "address-test:1", "worker1"
WAIT_SECONDS = 120.0


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Commands]:
    try:
        (tmp_path / "image.tar").write_bytes(root_file_system())
    except EngineMissing as reason:
        pytest.skip(str(reason))
    with running_lab("--managers", "1", "--workers", "1", "--hosts", runtime="docker") as commands:
        commands.lab("image", "load", "--name", IMAGE, str(tmp_path / "image.tar"))
        yield commands


def start_without_address_flags(lab: Lab) -> None:
    """As the packaged service starts the daemon."""
    directory = lab.layout.node(WORKER).directory
    plan = Plan.load(directory)
    words = list(plan.services[-1].command)
    for flag in ("--advertise-addr", "--listen-addr"):
        del words[words.index(flag) : words.index(flag) + 2]
    replace(plan, services=[*plan.services[:-1], replace(plan.services[-1], command=words)]).save(directory)
    asyncio.run(lab.start(WORKER))


def answers(address: str) -> bool:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with suppress(OSError), opener.open(f"http://{address}:8080/hostname", timeout=3):
        return True
    return False


def test_a_worker_follows_a_change_of_its_address_unless_the_address_was_set_explicitly(
    site: Commands,
) -> None:
    lab = Lab.load(site.directory)
    manager, worker = lab.layout.nodes
    first, second, third = worker.address, *(f"{worker.address.rpartition('.')[0]}.{n}" for n in (33, 34))

    def on_worker(script: str) -> None:
        site.lab("exec", WORKER, "--", "sh", "-ec", script)

    def readdress(old: str, new: str) -> None:
        on_worker(f"ip address del {old}/24 dev eth0; ip address add {new}/24 dev eth0")

    def status() -> dict[str, str]:
        return dict(json.loads(site.swarmlet("node", "inspect", WORKER))[0]["Status"])

    def until_reached_at(address: str) -> None:
        desired = {"State": "ready", "Addr": address}
        site.until(lambda: status() == desired, f"the worker at {address}", timeout=WAIT_SECONDS)
        site.until(lambda: answers(manager.address), "its task through the manager", timeout=WAIT_SECONDS)

    server = (IMAGE, "httpd", "-f", "-p", "80", "-h", "/etc")
    site.create("web", "--publish", "8080:80", "--constraint", f"node.hostname=={WORKER}", *server)

    readdress(first, second)
    reason = f"no longer has the address {first}"
    site.until(lambda: reason in status().get("Message", ""), "the reason", timeout=WAIT_SECONDS)
    assert status()["State"] == "down"

    asyncio.run(lab.stop_daemon(WORKER))
    start_without_address_flags(lab)
    until_reached_at(second)

    on_worker(
        "ip link add storage type bridge; ip address add 172.31.33.1/24 dev storage; ip link set storage up"
    )
    readdress(second, third)
    until_reached_at(third)

    asyncio.run(lab.stop_daemon(WORKER))
    readdress(third, first)
    asyncio.run(lab.start(WORKER))
    until_reached_at(first)
