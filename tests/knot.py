"""A real name server that takes updates (RFC 2136): Debian's `knot`, with the zone example.com.

with running_knot(address) as knot, running_pebble(address, resolver=knot.server) as pebble:
    swarmlet("secret", "create", "dns", "-", input=knot.credentials)
"""

import base64
import os
import secrets
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import dns.query
import dns.zone
import pytest

from tests.freeport import free_port

KNOTD = shutil.which("knotd", path=f"{os.environ.get('PATH', '')}:/usr/sbin")
needs_knot = pytest.mark.skipif(KNOTD is None, reason="needs Debian's package knot")

ZONE = "example.com"
_CONFIG = """\
server:
  rundir: {directory}
  listen: {address}@{port}
database:
  storage: {directory}
key:
  - id: acme
    algorithm: hmac-sha256
    secret: {key}
acl:
  - id: update
    key: acme
    action: update
  - id: transfer
    action: transfer
zone:
  - domain: {zone}
    storage: {directory}
    acl: [update, transfer]
"""


class Knot:
    def __init__(self, address: str) -> None:
        self.address, self.port = address, free_port()
        self.server = f"{address}:{self.port}"
        self.key = base64.b64encode(secrets.token_bytes(32)).decode()
        self.credentials = f"DDNS_SERVER={self.server}\nAUTH_TOKEN=hmac-sha256:acme:{self.key}\n"
        """The secret for `--acme-dns ddns`."""

    def texts(self) -> list[str]:
        """The name of each TXT value in the zone."""
        zone = dns.zone.from_xfr(dns.query.xfr(self.address, ZONE, port=self.port, lifetime=30))
        return [f"{name}.{ZONE}" for name, _, _ in zone.iterate_rdatas("TXT")]


@contextmanager
def running_knot(address: str = "127.0.0.1", **hosts: str) -> Iterator[Knot]:
    """Runs Knot for the duration of the block. `hosts` maps names in the zone to addresses."""
    knot = Knot(address)
    with tempfile.TemporaryDirectory(prefix="knot-") as directory:
        records = ["@ SOA ns ns 1 60 60 60 1", "@ NS ns", f"ns A {address}"]
        records += [f"{name} A {host_address}" for name, host_address in hosts.items()]
        Path(directory, f"{ZONE}.zone").write_text("\n".join(records) + "\n")
        config = Path(directory, "knot.conf")
        config.write_text(_CONFIG.format(directory=directory, zone=ZONE, **vars(knot)))
        with subprocess.Popen([KNOTD, "-c", config], stdout=subprocess.DEVNULL) as process:
            try:
                _await_start(knot)
                yield knot
            finally:
                process.kill()


def _await_start(knot: Knot) -> None:
    deadline = time.monotonic() + 60
    while True:
        with suppress(OSError, dns.query.TransferError):
            knot.texts()
            return
        assert time.monotonic() < deadline, "knot does not start"
        time.sleep(0.1)
