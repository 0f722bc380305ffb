"""Certificates from a real authority, through Traefik on three managers. One lab; the tests run in order."""

import http.client
import socket
import ssl
import threading
from contextlib import closing

import pytest

from tests.certificates import a_leaf, an_authority
from tests.network.test_routes import WAIT_SECONDS, running_site
from tests.pebble import machine_address, needs_pebble, running_pebble

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(600), needs_pebble]

SHOP, BLOG = "shop.example.com", "blog.example.com"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with running_site(tmp_path_factory.mktemp("certificates"), managers=3, workers=0) as site:
        yield site


@pytest.fixture(scope="module")
def pebble(site):
    with running_pebble(machine_address(site.addresses["manager1"])) as pebble:
        site.swarmlet("swarm", "update", *pebble.flags)
        yield pebble


def connect(address, name, root):
    """Verifies the certificate, and never connects again."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=root)
    connection = http.client.HTTPConnection(name)
    plain = socket.create_connection((address, 443), timeout=60)
    connection.sock, connection.auto_open = context.wrap_socket(plain, server_hostname=name), False
    return connection


def served(site, name, root, nodes=None):
    """The serial number, once all nodes have the same certificate and it verifies."""

    def serial():
        serials = set()
        for node in nodes or site.addresses:
            try:
                with closing(connect(site.addresses[node], name, root)) as connection:
                    serials.add(connection.sock.getpeercert()["serialNumber"])
            except OSError:
                return None
        return serials.pop() if len(serials) == 1 else None

    return site.until(serial, f"all nodes serve a certificate for {name} that verifies")


def status(connection):
    connection.request("GET", "/")
    response = connection.getresponse()
    response.read()
    return response.status


def test_three_nodes_serve_one_order_once_the_name_points_at_them(site, pebble):
    site.create("shop", "--route", f"{SHOP}:8000")
    site.until(lambda: f"pending: {SHOP} has no address" in site.swarmlet("route", "ls"), "a reason")
    assert pebble.orders == []

    pebble.point(SHOP, *site.addresses.values())

    served(site, SHOP, pebble.root.read_text())
    assert pebble.orders == [SHOP]


def test_renewal_closes_no_connection(site, pebble):
    root = pebble.root.read_text()
    before = served(site, SHOP, root)
    connections = [connect(address, SHOP, root) for address in site.addresses.values()]

    def is_renewed():
        assert [status(each) for each in connections] == [200] * 3
        return served(site, SHOP, root) != before

    site.swarmlet("certificate", "renew", SHOP)
    site.until(is_renewed, "the new certificate")

    assert is_renewed()
    assert pebble.orders == [SHOP] * 2


def test_own_certificate_and_then_the_rotating_root_take_over(site, pebble, tmp_path):
    authority = an_authority()
    own = a_leaf("*.example.com", issuer=authority)
    (tmp_path / "own.pem").write_bytes(own.key_pem + own.pem + authority.pem)

    site.swarmlet("certificate", "add", str(tmp_path / "own.pem"))
    served(site, SHOP, authority.pem.decode())
    site.swarmlet("certificate", "sign", "*.example.com")
    served(site, SHOP, site.swarmlet("swarm", "ca"))
    site.swarmlet("swarm", "ca", "--rotate", "--quiet")
    served(site, SHOP, site.swarmlet("swarm", "ca"))
    site.swarmlet("certificate", "rm", "*.example.com")

    served(site, SHOP, pebble.root.read_text())
    assert pebble.orders == [SHOP] * 2


def test_next_leader_completes_the_order_of_one_that_has_died(site, pebble):
    leader = site.commands.leader()
    others = [node for node in site.addresses if node != leader]
    ordered, is_dead = threading.Event(), threading.Event()

    def hold_the_response(path, forward):
        response = forward()
        if BLOG in pebble.orders and not ordered.is_set():
            ordered.set()
            is_dead.wait(WAIT_SECONDS)
        return response

    pebble.intercept = hold_the_response
    pebble.point(BLOG, *(site.addresses[node] for node in others))
    site.update("shop", "--detach", "--route-add", f"{BLOG}:8000")
    assert ordered.wait(WAIT_SECONDS)
    site.commands.lab("kill", leader)
    is_dead.set()

    served(site, BLOG, pebble.root.read_text(), others)
    assert pebble.orders.count(BLOG) == 1
    for node in site.addresses:
        assert "PRIVATE KEY" not in site.lab.layout.node(node).log.read_text()
