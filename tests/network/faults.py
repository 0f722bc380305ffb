"""Faults that last for a `with` block: cuts, pauses, slow or lossy links, and slow disks.

They work on the hosts of a lab (`switch_of(lab)`) and on those of `tests.clusters.docker_swarm`.
Only the traffic between hosts suffers: this machine still reaches every host, so a test can watch.
`slow_syncs` also works in a lab without hosts. Needs root, nftables and strace. Blocking, but brief.
"""

import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from swarmlet.lab import hosts, layout, processes
from swarmlet.lab.cluster import Lab
from tests.network import slow_link

_TAP = "slow"
_ATTACH_TIMEOUT_SECONDS = 10.0
_POLL_SECONDS = 0.02


@dataclass(frozen=True)
class Host:
    name: str
    """Also the name of its port at the switch."""
    address: str
    first_pid: int

    def pids(self) -> frozenset[int]:
        """All its processes, with those in containers."""
        return processes.descendants([self.first_pid]) | {self.first_pid}


@dataclass(frozen=True)
class Switch:
    """A switch and the hosts that run at it. It is out of date once a host has booted again."""

    pid: int
    hosts: Mapping[str, Host]


def switch_of(lab: Lab) -> Switch:
    (switch,) = processes.marked(layout.node_marker(lab.layout.directory / layout.SWITCH))
    running = {
        node.name: Host(node.name, node.address, pid)
        for node in lab.layout.nodes
        for pid in hosts.first_processes(processes.marked(node.marker))
    }
    return Switch(switch, running)


@contextmanager
def cut(switch: Switch, name: str) -> Iterator[None]:
    """The switch drops all frames between a host and the others.

    Unlike with `lab cut` the link stays up, so the host's kernel learns nothing of it.
    """
    chain = f"""chain forward {{
        type filter hook forward priority 0
        iifname "machine" accept
        oifname "machine" accept
        iifname "{name}" drop
        oifname "{name}" drop
        ip saddr {switch.hosts[name].address} drop
    }}"""  # The last rule is for frames that have passed through `slow_links`.
    with _table(switch.pid, f"bridge cut_{name}", chain):
        yield


@contextmanager
def dropped(
    switch: Switch, name: str, others: Iterable[str], match: str = "", one_way: bool = False
) -> Iterator[None]:
    """The switch drops the IPv4 packets between a host and some others that match, such as "udp dport 4789".

    With `one_way`, only those to the host.
    """
    own, rest = switch.hosts[name].address, ", ".join(switch.hosts[other].address for other in others)
    rules = [f"ip saddr {{ {rest} }} ip daddr {own} {match} drop"]
    if not one_way:
        rules.append(f"ip saddr {own} ip daddr {{ {rest} }} {match} drop")
    chain = "\n".join(["chain forward {", "type filter hook forward priority 0", *rules, "}"])
    with _table(switch.pid, f"bridge dropped_{name}", chain):
        yield


@contextmanager
def firewall(switch: Switch, name: str, others: Iterable[str], match: str) -> Iterator[None]:
    """A host itself drops what matches and comes from these others.

    Unlike `dropped`, this also works in the kernel of `tests.ipvs`, where rules at the switch see no frames.
    """
    senders = ", ".join(switch.hosts[other].address for other in others)
    rule = f"ip saddr {{ {senders} }} {match} drop"
    chain = f"chain arriving {{\ntype filter hook prerouting priority -300\n{rule}\n}}"
    with _table(switch.hosts[name].first_pid, "ip firewall", chain):
        yield


@contextmanager
def paused(switch: Switch, name: str) -> Iterator[None]:
    """A host stands still like a paused virtual machine: no process runs, and the others get no answer."""
    host = switch.hosts[name]
    with cut(switch, name):
        try:
            processes.stop_all(host.pids)
            yield
        finally:
            processes.send(host.pids(), signal.SIGCONT)


@contextmanager
def slow_links(
    switch: Switch,
    *,
    round_trip_seconds: float = 0.0,
    loss: float = 0.0,
    bits_per_second: float = 0.0,
    queue_seconds: float = 1.0,
) -> Iterator[None]:
    """IPv4 packets between hosts are delayed, and the share `loss` of them is dropped in each direction.

    With `bits_per_second` each host sends no faster than that, through a queue of `queue_seconds`.
    """
    inside = hosts.in_network_of(switch.pid)
    settings = map(str, (round_trip_seconds / 2, loss, bits_per_second, queue_seconds))
    command = [*inside, sys.executable, "-I", slow_link.__file__, _TAP, *settings]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as relay:
        assert relay.stdout is not None
        if not relay.stdout.readline():
            raise RuntimeError("cannot make a TAP device at the switch")
        # The bridge must not take the device for the place where the senders are.
        port = "type bridge_slave learning off flood off mcast_flood off bcast_flood off"
        _run([*inside, "ip", "-batch", "-"], f"link set {_TAP} master br0\nlink set {_TAP} {port}\n")
        _run([*inside, "ip", "link", "set", _TAP, "txqueuelen", "10000", "up"])
        addresses = ", ".join(host.address for host in switch.hosts.values())
        chains = "\n".join(
            f"""chain from_{name} {{
                type filter hook ingress device "{name}" priority 0
                ip daddr {{ {addresses} }} fwd to "{_TAP}"
            }}"""
            for name in switch.hosts
        )
        with _table(switch.pid, "netdev slow_links", chains):
            yield


def use_reno(host: Host) -> None:
    """Sockets that the host opens from now on use Reno, which fills a queue until it overflows.

    So does Cubic, the usual default. BBR, the default of some kernels, keeps queues short.
    """
    setting = "/proc/sys/net/ipv4/tcp_congestion_control"
    _run([*hosts.in_network_of(host.first_pid), "tee", setting], "reno")


@contextmanager
def slow_syncs(pids: Iterable[int], seconds: float) -> Iterator[None]:
    """Every `fsync` and `fdatasync` of these processes takes `seconds` longer. Their other threads go on.

    strace delays the calls, which also works for Go programs. It slows all other system calls a little.
    """
    calls = "fsync,fdatasync"
    delay = f"--inject={calls}:delay_enter={round(seconds * 1e6)}"
    with ExitStack() as stack:
        for pid in pids:
            log = stack.enter_context(tempfile.TemporaryFile())
            command = ["strace", "--follow-forks", f"--trace={calls}", "--signal=none", delay, f"-p{pid}"]
            tracer = stack.enter_context(subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=log))
            stack.callback(tracer.terminate)
            if not _await_tracer(pid, tracer):
                log.seek(0)
                raise RuntimeError(f"strace did not attach to process {pid}: {log.read().decode()}")
        yield


def _await_tracer(pid: int, tracer: subprocess.Popen[bytes]) -> bool:
    """Waits until all threads of the process are traced; returns whether they are."""
    deadline = time.monotonic() + _ATTACH_TIMEOUT_SECONDS
    while tracer.poll() is None and time.monotonic() < deadline:
        try:
            statuses = [path.read_text() for path in Path(f"/proc/{pid}/task").glob("*/status")]
        except OSError:  # a thread has just ended
            continue
        if statuses and all(f"TracerPid:\t{tracer.pid}\n" in status for status in statuses):
            return True
        time.sleep(_POLL_SECONDS)
    return False


@contextmanager
def _table(pid: int, table: str, chains: str) -> Iterator[None]:
    """A table of nftables in the network of this process; `table` is its family and name."""
    # With the process's own nft: up to 1.1.1 it crashes in a network that has sets from a newer one.
    nft = [*hosts.in_network_of(pid), f"--mount=/proc/{pid}/ns/mnt", "nft", "-f", "-"]
    _run(nft, f"table {table} {{\n{chains}\n}}\n")
    try:
        yield
    finally:
        _run(nft, f"delete table {table}\n")


def _run(command: list[str], text: str = "") -> None:
    done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(command)}: {done.stderr.strip()}")
