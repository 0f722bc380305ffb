"""The faults of `faults` really happen, and end with their block. Times are checked only from below."""

import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path
from time import monotonic

import pytest

from swarmlet.lab import hosts, processes
from swarmlet.network.netlink.namespaces import Namespace
from tests.network import faults

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or not all(map(shutil.which, ("nft", "strace"))), reason="needs root, nft and strace"
)


@pytest.fixture(scope="module")
def site():
    """Two hosts without engines, which this machine has no route to."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name, ExitStack() as stack:
        log = Path(name, "log")
        switch = hosts.start_switch(os.environ, log=log)
        stack.callback(processes.reap)
        stack.callback(os.kill, switch, signal.SIGKILL)
        running = {}
        for number, host in enumerate(("host1", "host2"), 1):
            machine = hosts.Host(host, f"10.78.0.{number}", Path(name, host), host)
            machine.directory.mkdir()
            first = hosts.first_process(hosts.boot(machine, switch, os.environ, log=log, engine=False).pid)
            stack.callback(hosts.power_off, frozenset({first}))
            running[host] = faults.Host(host, machine.address, first)
        yield faults.Switch(switch, running)


def socket_on(host):
    with closing(Namespace(Path(f"/proc/{host.first_pid}/ns/net"))) as namespace:
        made = namespace.call(lambda: socket.socket(type=socket.SOCK_DGRAM))
    made.bind((host.address, 0))
    made.settimeout(10)
    return made


@pytest.fixture
def ends(site):
    """A UDP socket on each host, connected to the other."""
    with socket_on(site.hosts["host1"]) as a, socket_on(site.hosts["host2"]) as b:
        a.connect(b.getsockname())
        b.connect(a.getsockname())
        assert arrived(a, b) == []
        yield a, b


def arrived(sender, receiver):
    """The datagrams that have come before one that is sent now."""
    sender.send(b"last")
    return list(iter(lambda: receiver.recv(2000), b"last"))


def test_a_partition_drops_both_directions_until_it_is_healed(site, ends):
    a, b = ends

    with faults.cut(site, "host1"):
        a.send(b"lost")
        b.send(b"lost")

    assert arrived(a, b) == arrived(b, a) == []


def test_a_paused_host_runs_nothing_and_receives_nothing(site, ends):
    a, b = ends
    first = site.hosts["host2"].first_pid

    with faults.paused(site, "host2"):
        assert processes.is_stopped(first)
        a.send(b"lost")

    assert arrived(a, b) == []
    assert not processes.is_stopped(first)


def test_injected_latency_delays_a_round_trip(site, ends):
    a, b = ends

    with faults.slow_links(site, round_trip_seconds=0.25):
        began = monotonic()
        assert arrived(a, b) == arrived(b, a) == []

        assert monotonic() - began >= 0.25


def test_a_lossy_link_drops_a_fraction_of_the_packets(site, ends):
    a, b = ends

    with faults.slow_links(site, loss=0.5):
        for _ in range(100):
            a.send(b"x")

    assert 20 < len(arrived(a, b)) < 80


def test_a_rate_limited_link_sends_at_its_rate_and_drops_queue_overflow(site, ends):
    a, b = ends
    began = monotonic()

    with faults.slow_links(site, bits_per_second=80_000, queue_seconds=0.5):
        for _ in range(50):
            a.send(bytes(1000))

    count = len(arrived(a, b))
    assert 5 <= count < 50
    assert monotonic() - began >= count * 0.1


def test_an_injected_slow_disk_sync_is_delayed_and_the_process_survives(tmp_path):
    script = (
        "import os, sys\nfor _ in sys.stdin: os.fsync(os.open(sys.argv[1], os.O_RDONLY)); print(flush=True)"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen([sys.executable, "-c", script, tmp_path], **pipes) as process:

        def sync_seconds():
            began = monotonic()
            process.stdin.write(b"\n")
            assert process.stdout.readline()
            return monotonic() - began

        sync_seconds()
        with faults.slow_syncs([process.pid], 0.7):
            assert sync_seconds() >= 0.7

        sync_seconds()
        assert "TracerPid:\t0\n" in Path(f"/proc/{process.pid}/status").read_text()
