"""The DNS fallback, which resolves names for containers while their node's daemon is down."""

import fcntl
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import termios
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from subprocess import PIPE
from unittest import mock

import pytest
from dnslib import RCODE, DNSRecord

from swarmlet.agent.task_store import BOOT_ID, TableFile
from swarmlet.api import pb
from swarmlet.api.networks import ENGINE_RESOLVER, RESOLVER_ADDRESS
from swarmlet.network.attachments import Endpoint
from swarmlet.network.table import EndpointTable
from swarmlet.node.dns_fallback import DnsFallback
from tests.network.namespace_hosts import Host, can_make_namespaces, segment
from tests.released import sources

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
        except ConnectionRefusedError, TimeoutError:
            return None
    assert response.header.rcode == RCODE.NOERROR
    return [str(record.rdata) for record in response.rr]


@contextmanager
def started(notes: tuple[Path, Path], **environment: str) -> Iterator[subprocess.Popen[bytes]]:
    """A DNS fallback as released daemons start it. Closing its input is the end of its daemon."""
    command = [sys.executable, "-P", "-m", "swarmlet.node.dns_fallback", *map(str, notes)]
    with subprocess.Popen(command, stdin=PIPE, stdout=PIPE, env=os.environ | environment) as process:
        try:
            yield process
        finally:
            process.kill()


def end_daemon_of(fallback: subprocess.Popen[bytes]) -> None:
    """Returns when the DNS fallback answers."""
    fallback.stdin.close()
    assert fallback.stdout.read() == b""


def test_the_fallback_resolves_names_from_a_daemons_exit_until_the_next_starts(
    notes: tuple[Path, Path], container: Host
) -> None:
    with started(notes) as fallback:
        end_daemon_of(fallback)

        assert container.run(lambda: resolve("web")) == ["10.0.1.2"]

        DnsFallback(*notes).stop_predecessor()

        assert fallback.wait(TIMEOUT_SECONDS) == 0
    assert container.run(lambda: resolve("web")) is None


def test_the_fallback_resolves_names_while_the_daemon_is_frozen_and_notifies_it_once(
    notes: tuple[Path, Path], container: Host
) -> None:
    daemon = DnsFallback(*notes)
    daemon.keep()
    assert not daemon.heartbeat()

    while (found := container.run(lambda: resolve("web"))) is None:
        pass

    assert found == ["10.0.1.2"]
    while not daemon.heartbeat():
        pass
    assert not daemon.heartbeat()
    daemon.stop_predecessor()
    assert daemon._process.wait(TIMEOUT_SECONDS) == 0
    daemon._process.stdin.close()


def test_repeated_daemon_crashes_leave_only_one_fallback_resolver(
    notes: tuple[Path, Path], container: Host
) -> None:
    with started(notes) as first, started(notes) as second:
        end_daemon_of(first)
        end_daemon_of(second)

        assert first.wait(TIMEOUT_SECONDS) == 0
        assert container.run(lambda: resolve("web")) == ["10.0.1.2"]


def test_a_query_is_not_refused_between_a_crash_and_the_next_resolver(
    notes: tuple[Path, Path], container: Host
) -> None:
    """A program repeats a query that got no answer, but gives up at a refusal."""
    with started(notes) as crashed:
        end_daemon_of(crashed)
    asking = container.run(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    with asking, started(notes) as fallback:
        asking.settimeout(TIMEOUT_SECONDS)
        asking.connect((ENGINE_RESOLVER, 53))
        asking.send(DNSRecord.question("web").pack())
        end_daemon_of(fallback)

        asking.send(DNSRecord.question("web").pack())

        assert [str(record.rdata) for record in DNSRecord.parse(asking.recv(4096)).rr] == ["10.0.1.2"]


def assert_names_are_handed_over(notes: tuple[Path, Path], container: Host) -> None:
    # The process has to start first, which takes long on a busy machine.
    with mock.patch("swarmlet.node.dns_fallback.TAKE_OVER_TIMEOUT_SECONDS", 90.0):
        DnsFallback(*notes).take_over()

    assert container.run(lambda: resolve("web")) == ["10.0.1.2"]
    DnsFallback(*notes).stop_predecessor()
    while container.run(lambda: resolve("web")) is not None:
        pass


def test_a_stopping_daemon_hands_dns_over_to_the_fallback_without_an_outage(
    notes: tuple[Path, Path], container: Host
) -> None:
    assert_names_are_handed_over(notes, container)


def test_names_are_answered_on_a_full_disk(notes: tuple[Path, Path], container: Host) -> None:
    disk = notes[0].with_name("disk")
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", disk], check=True)
    try:
        attachments, endpoints = (Path(shutil.copy(each, disk)) for each in notes)
        with pytest.raises(OSError, match="No space left"):
            (disk / "filler").write_bytes(bytes(65536))

        assert_names_are_handed_over((attachments, endpoints), container)
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)


def test_the_standby_fallback_of_the_old_release_answers_after_an_in_place_upgrade(
    notes: tuple[Path, Path], container: Host, tmp_path: Path
) -> None:
    installed = tmp_path / "installed"
    sources.extract(sources.LAST_RELEASE, installed, "swarmlet")
    with started(notes, PYTHONPATH=str(installed)) as fallback:
        # It waits by reading its input to the end.
        os.write(fallback.stdin.fileno(), b".")
        while any(fcntl.ioctl(fallback.stdin, termios.FIONREAD, bytes(4))):
            assert fallback.poll() is None
        # No daemon sends heartbeats here, so it would take over in the middle of a slow upgrade.
        fallback.send_signal(signal.SIGSTOP)
        shutil.rmtree(installed / "swarmlet")
        (installed / "swarmlet").symlink_to(sources.ROOT / "swarmlet")

        fallback.stdin.close()
        fallback.send_signal(signal.SIGCONT)

        while (found := container.run(lambda: resolve("web"))) is None:
            assert fallback.poll() is None
        assert found == ["10.0.1.2"]


def test_the_fallback_exits_if_there_are_no_containers(notes: tuple[Path, Path]) -> None:
    attachments, _ = notes
    attachments.write_text('{"networks": {}, "joined": []}')

    with started(notes) as fallback:
        fallback.communicate(timeout=TIMEOUT_SECONDS)

        assert fallback.returncode == 0
