"""Names in a container whose node has no daemon at the moment: asked as its engine's resolver asks."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path

import pytest
from dnslib import RCODE, DNSRecord

from swarmlet.agent.task_store import BOOT_ID, TableFile
from swarmlet.api import pb
from swarmlet.api.networks import RESOLVER_ADDRESS
from swarmlet.network.attachments import Endpoint
from swarmlet.network.table import EndpointTable
from swarmlet.node.dns_fallback import DnsFallback
from tests.network.hosts import Host, can_make_namespaces, segment

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
]

TIMEOUT_SECONDS = 30.0


@pytest.fixture
def container() -> Iterator[Host]:
    with segment("box") as made:
        yield made.hosts["box"]


@pytest.fixture
def notes(tmp_path: Path, container: Host) -> tuple[Path, Path]:
    """What a daemon has noted: the container is on the network of the service web."""
    service = pb.ServiceEndpoints(service_id="web-id", service_name="web")
    service.networks.add(network_id="n1", virtual_ip="10.0.1.2/24")
    network = pb.Network(id="n1", spec=pb.NetworkSpec(name="front"))
    endpoints = tmp_path / "endpoints"
    TableFile(endpoints, BOOT_ID.read_text().strip()).save(EndpointTable([service], {"n1": network}))
    attachments = tmp_path / "attachments.json"
    joined = Endpoint("endpoint", "n1", "10.0.1.3/24", str(container.namespace.path), asks_others=False)
    attachments.write_text(json.dumps({"networks": {}, "joined": [asdict(joined)]}))
    return attachments, endpoints


def resolve(name: str) -> list[str] | None:
    """None while nobody answers."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asking:
        asking.settimeout(1.0)
        asking.connect((RESOLVER_ADDRESS, 53))
        try:
            asking.send(DNSRecord.question(name).pack())
            response = DNSRecord.parse(asking.recv(4096))
        except (ConnectionRefusedError, TimeoutError):
            return None
    assert response.header.rcode == RCODE.NOERROR
    return [str(record.rdata) for record in response.rr]


def start_deputy(notes: tuple[Path, Path]) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-P", "-m", "swarmlet.node.deputy", *map(str, notes)]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE)


def test_names_are_answered_from_the_daemons_end_until_the_next_has_a_deputy(
    notes: tuple[Path, Path], container: Host
) -> None:
    with start_deputy(notes) as dns_fallback:
        assert dns_fallback.stdin is not None and dns_fallback.stderr is not None
        dns_fallback.stdin.close()
        # That it begins is what it says first.
        assert b"answering DNS queries in its place" in dns_fallback.stderr.readline()
        found = None
        while found is None and dns_fallback.poll() is None:
            found = container.run(lambda: resolve("web"))

        assert found == ["10.0.1.2"]

        with start_deputy(notes) as successor:
            assert dns_fallback.wait(TIMEOUT_SECONDS) == 0
            successor.kill()
    assert container.run(lambda: resolve("web")) is None


def test_a_daemon_that_stops_hands_names_over_without_a_gap(
    notes: tuple[Path, Path], container: Host
) -> None:
    DnsFallback(*notes).take_over()

    assert container.run(lambda: resolve("web")) == ["10.0.1.2"]
    with start_deputy(notes) as successor:
        while container.run(lambda: resolve("web")) is not None:
            assert successor.poll() is None
        successor.kill()


def test_without_containers_there_is_nothing_to_do(notes: tuple[Path, Path]) -> None:
    attachments, _ = notes
    attachments.write_text('{"networks": {}, "joined": []}')

    with start_deputy(notes) as dns_fallback:
        dns_fallback.communicate(timeout=TIMEOUT_SECONDS)

        assert dns_fallback.returncode == 0
