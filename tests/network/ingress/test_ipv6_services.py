"""Ports of real services over IPv6, on hosts with engines: one lab for all tests, which run in file order."""

import http.client
import socket
from collections.abc import Iterator

import pytest

from swarmlet.lab import cluster, hosts
from tests import host_files
from tests.e2e.labs import running_hosts
from tests.network.namespace_hosts import has_ipv6
from tests.network.overlay.service_lab import IMAGE, WHO, Overlay

pytestmark = [
    pytest.mark.engine,
    pytest.mark.root,
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6"),
]

PLAIN, PRESERVED, ON_HOSTS, ON_ONE, ON_LOOPBACK = range(8080, 8085)


def addresses(lab: Overlay) -> list[str]:
    return [hosts.ipv6_of(node.address) for node in cluster.Lab.load(lab.commands.directory).layout.nodes]


def request(address: str, port: int) -> tuple[str, str]:
    """The client's address, and the one that the server saw; both empty if the client is refused."""
    connection = http.client.HTTPConnection(address, port, timeout=20)
    try:
        connection.request("GET", "/cgi-bin/who")
        return connection.sock.getsockname()[0], connection.getresponse().read().decode().strip("[]\n")
    except ConnectionError:
        return "", ""
    finally:
        connection.close()


def is_seen(address: str, port: int) -> bool:
    own, seen = request(address, port)
    return own == seen != ""


@pytest.fixture(scope="module")
def lab() -> Iterator[Overlay]:
    with running_hosts("--managers", "1", "--workers", "1", images=[IMAGE]) as commands:
        lab = Overlay(commands)
        ports = [
            f"{PLAIN}:80",
            f"published={PRESERVED},target=80,source=preserve",
            f"published={ON_HOSTS},target=80,mode=host",
            f"[{addresses(lab)[0]}]:{ON_ONE}:80",
            f"published={ON_LOOPBACK},target=80,mode=host,host_ip=::1",
        ]
        flags = [f"--publish={each}" for each in ports]
        lab.swarmlet("service", "create", "--name", "who", "--mode=global", *flags, IMAGE, "sh", "-c", WHO)
        yield lab


def test_a_new_swarm_publishes_on_ipv6_and_servers_see_their_clients(lab):
    for address in addresses(lab):
        assert "10.255.0." in request(address, PLAIN)[1]
        assert all(is_seen(address, port) for port in (PRESERVED, PRESERVED, ON_HOSTS))
        assert request(address, ON_LOOPBACK) == ("", "")
    assert [bool(request(address, ON_ONE)[1]) for address in addresses(lab)] == [True, False]
    for port in (PLAIN, PRESERVED, ON_HOSTS, ON_LOOPBACK):
        assert lab.on(
            "worker1", host_files.program("busybox"), "wget", "-qO-", f"http://[::1]:{port}/cgi-bin/who"
        )
    assert "no problem found" in lab.swarmlet("network", "diagnose")


def test_a_server_that_listens_only_on_ipv4_is_reachable_and_the_user_is_notified(lab):
    port, server = "published=8090,target=80,source=preserve", WHO.replace("-p 80", "-p 0.0.0.0:80")
    lab.swarmlet("service", "create", "--name", "four", "-p", port, IMAGE, "sh", "-c", server)

    assert all(request(address, 8090)[1].startswith("10.255.0.") for address in addresses(lab))
    assert "sees a node's address: it listens on IPv4 only" in lab.swarmlet("network", "diagnose", "four")


def test_the_ipv6_setting_applies_at_once_and_replaces_no_task(lab):
    tasks = lab.task_ids("who")
    places = [(address, port) for address in addresses(lab) for port in (PLAIN, PRESERVED, ON_HOSTS)]

    lab.swarmlet("swarm", "update", "--publish-ipv6", "off")
    lab.commands.until(lambda: not any(request(*place)[1] for place in places), "IPv6 clients are refused")
    assert request(addresses(lab)[0], ON_ONE)[1]

    lab.swarmlet("swarm", "update", "--publish-ipv6", "on")
    lab.commands.until(lambda: all(request(*place)[1] for place in places), "IPv6 clients are served")
    assert lab.task_ids("who") == tasks
    # A daemon saves its table only once a second, or when it stops in order; the next test kills it.
    lab.commands.lab("restart", "worker1")
    lab.commands.until(lambda: all(request(*place)[1] for place in places), "IPv6 clients are served again")


def test_a_new_daemon_serves_ipv6_again_without_a_manager(lab):
    worker = addresses(lab)[1]
    lab.commands.kill_daemon("manager1")
    lab.commands.kill_daemon("worker1")
    with pytest.raises(ConnectionError):
        socket.create_connection((worker, PLAIN), timeout=20).recv(1)

    lab.commands.lab("start", "worker1")

    lab.commands.until(lambda: is_seen(worker, ON_HOSTS), "the port in host mode is back")
    assert is_seen(worker, PRESERVED)
    assert is_seen(worker, PRESERVED)
