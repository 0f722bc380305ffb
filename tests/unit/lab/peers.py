"""Processes on addresses of a lab that talk to each other."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmlet.lab import partitions, processes

LAB = f"unit{os.getpid()}"
"""The lab's name. It has the pid, because other processes test labs at the same time."""


def own_address(number: int) -> str:
    """One of this process's addresses. `number`: from 0 to 3."""
    pid = os.getpid()
    return f"127.{60 + number}.{pid >> 8 & 255}.{pid & 255}"


# Listens on its address, then connects to each address it is told on its input.
PEER = """
import socket, sys, threading
listener = socket.create_server((sys.argv[1], 2377))
def echo(connection):
    while data := connection.recv(100):
        connection.sendall(data)
def accept():
    while True:
        threading.Thread(target=echo, args=(listener.accept()[0],), daemon=True).start()
threading.Thread(target=accept, daemon=True).start()
kept = {}
print("listening", flush=True)
for line in sys.stdin:
    verb, address = line.split()
    try:
        if verb == "open":
            kept[address] = socket.create_connection((address, 2377), 1)
            kept[address].settimeout(1)
        else:
            kept[address].sendall(b"x")
            assert kept[address].recv(1)
        print("yes", flush=True)
    except OSError:
        print("no", flush=True)
"""


class Peer:
    """Stands in for a node in partition tests: an echo server with its own cgroup and address."""

    def __init__(self, name: str, address: str, log: Path) -> None:
        self.name, self.address = name, address
        self.group = partitions.make_group(LAB, name)
        assert self.group is not None
        # As the lab does it: sockets belong to the group in which they are made.
        enter = 'echo $$ > "$0" && exec "$@"'
        self.process = subprocess.Popen(
            ["sh", "-c", enter, str(self.group / "cgroup.procs"), sys.executable, "-c", PEER, address],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log.open("ab"),
            text=True,
        )
        assert self._answer() == "listening"

    def send_request(self, verb: str, other: Peer) -> bool:
        assert self.process.stdin is not None
        print(verb, other.address, file=self.process.stdin, flush=True)
        return self._answer() == "yes"

    def end(self) -> None:
        self.process.kill()
        self.process.communicate()

    def _answer(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline().strip()


@pytest.fixture
def peers(tmp_path: Path) -> Iterator[list[Peer]]:
    if os.geteuid() != 0 or not shutil.which("nft"):
        pytest.skip("cutting needs root and nft")
    if partitions.make_group(LAB, "probe") is None:
        pytest.skip("cutting needs version 2 control groups")
    made = [Peer(f"manager{i}", own_address(i), tmp_path / "log") for i in (1, 2, 3)]
    yield made
    for peer in made:
        peer.end()
    partitions.heal_all(LAB)
    processes.remove_groups(partitions.group_prefix(LAB))
    assert processes.groups(partitions.group_prefix(LAB)) == []
    assert partitions.cut_nodes(LAB) == frozenset()
