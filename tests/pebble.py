"""A real ACME authority with its own name server: Debian's `pebble` and `pebble-challtestsrv`.

    with running_pebble(address) as pebble:
        pebble.point("shop.example.com", *addresses_of_nodes)
        swarmlet("swarm", "init", *pebble.flags)
        curl("--cacert", pebble.root, ...)

`address` is one of this machine's that the managers reach; for a lab with hosts that is `machine_address`.
Requests pass a proxy, which counts the orders, and lets a test answer in the authority's place.
"""

import base64
import http.client
import json
import os
import shutil
import ssl
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_network
from pathlib import Path
from typing import NamedTuple

import pytest

from swarmlet.api import pb
from swarmlet.lab import hosts
from tests.certificates import a_leaf, an_authority
from tests.freeport import free_port

needs_pebble = pytest.mark.skipif(shutil.which("pebble") is None, reason="needs Debian's package pebble")


class Response(NamedTuple):
    status: int
    headers: list[tuple[str, str]]
    body: bytes


type Intercept = Callable[[str, Callable[[], Response]], Response]
"""Gets a request's path, and a function that passes the request on to pebble. Runs in a thread."""


class Pebble:
    def __init__(self, directory: Path, address: str) -> None:
        self.address = address
        self.ports = {name: free_port() for name in ("proxy", "acme", "roots", "dns", "records")}
        self.directory_url = f"https://{address}:{self.ports['proxy']}/dir"
        self.resolver = f"{address}:{self.ports['dns']}"
        self.ca_cert = directory / "ca.pem"
        """Verifies the directory."""
        self.root = directory / "root.pem"
        """Verifies the certificates that it issues."""
        self.orders: list[str] = []
        """The domain name of each order that Pebble has accepted."""
        self.intercept: Intercept = lambda path, forward: forward()

    @property
    def flags(self) -> list[str]:
        """For `swarm init` and `swarm update`."""
        return [
            *("--acme-directory", self.directory_url, "--acme-ca-cert", str(self.ca_cert)),
            *("--acme-resolver", self.resolver),
        ]

    @property
    def settings(self) -> pb.ACMEConfig:
        return pb.ACMEConfig(
            directory_url=self.directory_url, ca_cert=self.ca_cert.read_text(), resolver=self.resolver
        )

    def point(self, name: str, *addresses: str) -> None:
        """Sets the A records of a name."""
        for path, body in (
            ("/clear-a", {}),
            *(("/add-a", {"addresses": [address]}) for address in addresses),
        ):
            connection = http.client.HTTPConnection("127.0.0.1", self.ports["records"], timeout=30)
            assert _request(connection, "POST", path, json.dumps({"host": name, **body}), {}).status == 200

    def request(self, port: str, method: str, path: str, body=None, headers=()) -> Response:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self.ca_cert)
        connection = http.client.HTTPSConnection("127.0.0.1", self.ports[port], timeout=30, context=context)
        return _request(connection, method, path, body, dict(headers))


def machine_address(host_address: str) -> str:
    """This machine's address in the network of a lab's host."""
    network = ip_network(f"{host_address}/{hosts.PREFIX_LENGTH}", strict=False)
    return str(network[hosts.MACHINE_HOST_NUMBER])


def problem(status: int, code: str, detail: str, *headers: tuple[str, str]) -> Response:
    body = json.dumps({"type": f"urn:ietf:params:acme:error:{code}", "detail": detail}).encode()
    return Response(status, [("Content-Type", "application/problem+json"), *headers], body)


@contextmanager
def running_pebble(
    address: str = "127.0.0.1", *, http_port: int = 80, resolver: str = "", binding_keys: dict | None = None
) -> Iterator[Pebble]:
    """Runs Pebble, which fetches HTTP challenges from `http_port`. Names resolve only after `point`.

    `resolver` replaces the name server for Pebble and the swarm. With `binding_keys`, accounts need an
    external account binding with one of them.
    """
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="pebble-")))
        pebble, authority = Pebble(directory, address), an_authority()
        ports, own = pebble.ports, a_leaf(*{address, "127.0.0.1"}, issuer=authority)
        pebble.ca_cert.write_bytes(authority.pem)
        (identity := directory / "identity.pem").write_bytes(own.pem + own.key_pem)
        config = {
            "listenAddress": f"127.0.0.1:{ports['acme']}",
            "managementListenAddress": f"127.0.0.1:{ports['roots']}",
            "certificate": str(identity),
            "privateKey": str(identity),
            "httpPort": http_port,
            "externalAccountBindingRequired": bool(binding_keys),
            "externalAccountMACKeys": binding_keys or {},
        }
        own_resolver, pebble.resolver = pebble.resolver, resolver or pebble.resolver
        (directory / "config.json").write_text(json.dumps({"pebble": config}))
        off = [f"-{flag}=" for flag in ("defaultIPv4", "defaultIPv6", "http01", "https01", "tlsalpn01")]
        for command in (
            [
                "pebble-challtestsrv",
                *off,
                "-dns01",
                own_resolver,
                f"-management=127.0.0.1:{ports['records']}",
            ],
            ["pebble", "-config", str(directory / "config.json"), "-dnsserver", pebble.resolver],
        ):
            environment = {**os.environ, "PEBBLE_VA_NOSLEEP": "1", "PEBBLE_AUTHZREUSE": "0"}
            process = subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL)
            stack.callback(process.wait)
            stack.callback(process.kill)
        _await_start(pebble)
        stack.enter_context(_proxy(pebble, identity))
        yield pebble


def _await_start(pebble: Pebble) -> None:
    deadline = time.monotonic() + 90
    while True:
        try:
            pebble.point("started.test")
            pebble.request("acme", "GET", "/dir")
            pebble.root.write_bytes(pebble.request("roots", "GET", "/roots/0").body)
            return
        except ConnectionRefusedError:
            assert time.monotonic() < deadline, "pebble does not start"
            time.sleep(0.1)


def _request(connection, method, path, body, headers) -> Response:
    try:
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        return Response(response.status, response.getheaders(), response.read())
    finally:
        connection.close()


@contextmanager
def _proxy(pebble: Pebble, identity: Path) -> Iterator[None]:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            response = pebble.intercept(self.path, lambda: self.forward(body))
            # The client may have been killed.
            with suppress(OSError):
                self.send_response_only(response.status)
                for name, value in response.headers:
                    if name.lower() not in ("content-length", "transfer-encoding"):
                        self.send_header(name, value)
                self.send_header("Content-Length", str(len(response.body)))
                self.end_headers()
                self.wfile.write(response.body)

        do_POST = do_HEAD = do_GET  # noqa: N815

        def forward(self, body):
            response = pebble.request("acme", self.command, self.path, body or None, self.headers.items())
            if self.path == "/order-plz" and response.status == 201:
                payload = json.loads(base64.urlsafe_b64decode(json.loads(body)["payload"] + "=="))
                pebble.orders.append(payload["identifiers"][0]["value"])
            return response

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(identity)
    with ThreadingHTTPServer((pebble.address, pebble.ports["proxy"]), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
