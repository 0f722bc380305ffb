"""Certificates from a real authority, through Traefik on three managers. One lab; the tests run in order."""

import base64
import http.client
import secrets
import socket
import ssl
import threading
from contextlib import ExitStack, closing

import pytest

from tests.certificates import a_leaf, an_authority
from tests.knot import needs_knot, running_knot
from tests.network.https.router_lab import WAIT_SECONDS, running_site
from tests.pebble import Response, machine_address, needs_pebble, running_pebble

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(600), needs_pebble]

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


def test_one_certificate_is_ordered_for_all_nodes_once_dns_points_at_them(site, pebble):
    site.create("shop", "--route", f"{SHOP}:8000")
    site.until(lambda: f"pending: {SHOP} has no address" in site.swarmlet("route", "ls"), "a reason")
    assert pebble.orders == []

    pebble.point(SHOP, *site.addresses.values())

    served(site, SHOP, pebble.root.read_text())
    assert pebble.orders == [SHOP]


def test_certificate_renewal_closes_no_connection(site, pebble):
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


def test_uploaded_and_swarm_signed_certificates_override_the_acme_one(site, pebble, tmp_path):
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


def test_a_new_leader_completes_the_certificate_order_of_a_dead_leader(site, pebble):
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


@pytest.mark.timeout(1200)  # Each of three DNS challenges waits 90 s.
@needs_knot
def test_wildcard_by_dns_challenge_survives_a_failover_and_is_renewed(tmp_path):
    wildcard, name, admin = (f"{label}.home.example.com" for label in ("*", "photos", "admin"))
    binding_key = base64.urlsafe_b64encode(secrets.token_bytes(32)).decode().rstrip("=")
    with ExitStack() as stack:
        site = stack.enter_context(running_site(tmp_path, managers=3, workers=0))
        address = machine_address(site.addresses["manager1"])
        # The zone has no address for these names.
        knot = stack.enter_context(running_knot(address))
        pebble = stack.enter_context(
            running_pebble(address, resolver=knot.server, binding_keys={"ann": binding_key})
        )
        for secret, text in (("dns", knot.credentials), ("eab", binding_key)):
            (tmp_path / secret).write_text(text)
            site.swarmlet("secret", "create", secret, str(tmp_path / secret))
        site.swarmlet(
            *("swarm", "update", *pebble.flags, "--acme-dns", "ddns", "--acme-dns-secret", "dns"),
            *("--acme-eab-kid", "ann", "--acme-eab-secret", "eab"),
        )
        leader, root = site.commands.leader(), pebble.root.read_text()
        others = [node for node in site.addresses if node != leader]
        answered, is_dead = threading.Event(), threading.Event()

        def hold_the_challenge(path, forward):
            if path.startswith("/chalZ/") and not answered.is_set():
                answered.set()
                is_dead.wait(WAIT_SECONDS)
                return Response(502, [], b"")
            return forward()

        pebble.intercept = hold_the_challenge
        site.create("any", "--detach", f"--route={wildcard}:8000", f"--constraint=node.hostname!={leader}")
        assert answered.wait(WAIT_SECONDS)
        site.commands.lab("kill", leader)
        is_dead.set()
        assert knot.texts() == ["_acme-challenge.home.example.com"]

        first = served(site, name, root, others)
        site.commands.use_live_manager()
        site.until(lambda: not knot.texts(), "no record is left")
        site.swarmlet("certificate", "renew", wildcard)
        site.until(lambda: served(site, name, root, others) != first, "the new certificate")
        site.until(lambda: not knot.texts(), "no record is left")

        node = others[0]
        site.until_served(f"https://{name}/", "any", node)
        site.create(
            "admin", "--detach", f"--route={admin}/panel:8000", f"--constraint=node.hostname!={leader}"
        )
        site.until_served(f"https://{admin}/panel", "admin", node)
        served(site, admin, root, others)
        for host in (admin, admin.upper(), f"{admin}.", f"{admin}:443", f"{admin}.:443", f"{admin}.."):
            for path in ("/", "/PANEL", "/panel"):
                status, body = site.curl(f"https://{name}{path}", "-H", f"Host: {host}", node=node)
                assert status == 404 or body.startswith("admin"), (host, path)
        assert site.service_at(f"https://{name.upper()}/", node) == "any"
        assert site.service_at(f"https://www.{name}/", node) == 404
        assert site.service_at("https://home.example.com/", node) == 404
        assert site.curl(f"http://{name}/", node=node)[0] == 301
        site.update("admin", "--detach", f"--route-add={admin}/panel:8000,allow=192.0.2.1")
        site.until_served(f"https://{admin}/panel", 403, node)
        for host in (admin.upper(), f"{admin}.", f"{admin}.:443"):
            assert site.curl(f"https://{name}/panel", "-H", f"Host: {host}", node=node)[0] in (403, 404), host
        site.update("any", "--detach", f"--route-add={wildcard}:8000,allow=192.0.2.1")
        site.until_served(f"https://{name}/", 403, node)
        assert pebble.orders == [wildcard] * 2
        assert site.swarmlet("certificate", "ls", "-q").split() == [wildcard]
        for each in site.addresses:
            log = site.lab.layout.node(each).log.read_text()
            assert knot.key not in log and binding_key not in log
