"""The network between the machines: a QEMU without a machine, whose hub has a Unix socket for each. Blocking.

A cut machine stays cut while it is off: a file in its directory records the cut.
"""

import contextlib
import socket
import time
from pathlib import Path

from swarmlet.api.errors import FailedPrecondition, Unavailable
from swarmlet.lab import layout as layouts
from swarmlet.lab import pidfiles, processes
from swarmlet.lab.layout import Layout, NodeLayout
from swarmlet.lab.vms import monitor
from swarmlet.lab.vms.qemu import Qemu

NETWORK = "192.168.77"
"""The first three numbers of the nodes' addresses. This host has no route to them."""

_CUT_FILE = "cut"
_START_TIMEOUT_SECONDS = 60.0
_POLL_SECONDS = 0.05


class Switch:
    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._name = layout.directory / layouts.VMS / layouts.SWITCH
        self._monitor = self._name.with_suffix(".sock")

    def start(self, qemu: Qemu) -> None:
        """Starts the switch unless it runs. Raises FailedPrecondition."""
        if self._is_running():
            return
        log = self._name.with_suffix(".log")
        process = pidfiles.spawn(
            self._layout.directory, self._name, qemu.switch_command(self._monitor), log=log
        )
        deadline = time.monotonic() + _START_TIMEOUT_SECONDS
        while process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(Unavailable):
                monitor.execute(self._monitor, "query-version")
                return
            time.sleep(_POLL_SECONDS)
        raise FailedPrecondition(f"the lab's switch does not start{processes.log_end(log)}")

    def plug(self, node: NodeLayout) -> Path:
        """Makes a new port for a machine that is about to boot, and returns its socket.

        An old port may still hold frames for the machine from before its power failed.
        """
        link, path = f"{node.name}-link", node.directory / "link.sock"
        for old in (node.name, link):
            with contextlib.suppress(FailedPrecondition):  # there is none before the first boot
                monitor.execute(self._monitor, "netdev_del", {"id": old})
        address = {"type": "unix", "path": str(path)}
        stream = {"type": "stream", "id": link, "server": True, "addr": address}
        monitor.execute(self._monitor, "netdev_add", stream)
        _await_listener(path)
        port = {"type": "hubport", "id": node.name, "hubid": 0, "netdev": link}
        monitor.execute(self._monitor, "netdev_add", port)
        self.update_link(node)
        return path

    def cut(self, node: NodeLayout) -> None:
        """Drops every frame from and to the machine, which does not notice."""
        (node.directory / _CUT_FILE).touch()
        self.update_link(node)

    def heal(self, node: NodeLayout) -> None:
        """Reconnects a machine that was cut off."""
        (node.directory / _CUT_FILE).unlink(missing_ok=True)
        self.update_link(node)

    def cut_nodes(self) -> frozenset[str]:
        return frozenset(node.name for node in self._layout.nodes if (node.directory / _CUT_FILE).exists())

    def disconnect(self, node: NodeLayout) -> None:
        """Drops the frames of a machine that is about to be frozen, until `update_link`.

        QEMU 7.2 blocks when it writes to a machine that does not read, and then serves no other one.
        """
        self._set_link(node, is_up=False)

    def update_link(self, node: NodeLayout) -> None:
        """Connects the machine, unless it is cut or frozen."""
        is_frozen = any(map(processes.is_stopped, pidfiles.find(self._layout.directory, node.directory)))
        self._set_link(node, is_up=not is_frozen and node.name not in self.cut_nodes())

    def _set_link(self, node: NodeLayout, *, is_up: bool) -> None:
        if self._is_running():
            # After a restart of the switch, a machine has no port until it boots.
            ports = monitor.execute(self._monitor, "human-monitor-command", {"command-line": "info network"})
            if f"{node.name}-link" in ports:
                monitor.execute(self._monitor, "set_link", {"name": node.name, "up": is_up})

    def _is_running(self) -> bool:
        return bool(pidfiles.find(self._layout.directory, self._name))


def _await_listener(path: Path) -> None:
    """Returns when the socket of a new port is ready for a machine. Raises Unavailable.

    QEMU answers `netdev_add` before it listens, and a machine tries to connect only once.
    """
    deadline = time.monotonic() + _START_TIMEOUT_SECONDS
    while True:
        try:
            with socket.socket(socket.AF_UNIX) as probe:
                probe.settimeout(_START_TIMEOUT_SECONDS)
                probe.connect(str(path))
                # A port serves one connection at a time, so wait until QEMU has closed this one.
                probe.shutdown(socket.SHUT_WR)
                probe.recv(1)
                return
        except OSError as error:
            if time.monotonic() > deadline:
                raise Unavailable(f"the lab's switch does not listen at {path}: {error}") from error
            time.sleep(_POLL_SECONDS)
