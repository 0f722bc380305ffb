"""OpenSSH for tests: a server on loopback, and a client that reads nothing of the user's own."""

import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from swarmlet.lab import hosts
from tests.freeport import free_port

SSH = shutil.which("ssh")
SSHD = shutil.which("sshd", path=f"{os.environ['PATH']}:/usr/sbin")


def make_key(path: Path) -> Path:
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", path], check=True)
    return path


class Laptop:
    """An isolated SSH client configuration in `directory`, whose path must be short."""

    def __init__(self, directory: Path, key: Path) -> None:
        self.directory = directory
        self.known_hosts = directory / "known_hosts"
        self.config = directory / "ssh_config"
        self.config.write_text(
            f"IdentityFile {key}\nIdentitiesOnly yes\nIdentityAgent none\nStrictHostKeyChecking yes\n"
            f"UserKnownHostsFile {self.known_hosts}\nGlobalKnownHostsFile /dev/null\n"
        )
        (directory / "bin").mkdir()
        (directory / "bin/ssh").write_text(f'#!/bin/sh\nexec {SSH} -F {self.config} "$@"\n')
        (directory / "bin/ssh").chmod(0o755)
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("SWARMLET_")}
        self.environment = {
            **inherited,
            "PATH": f"{directory / 'bin'}:{os.environ['PATH']}",
            "SWARMLET_CONFIG": str(directory / "config"),
            "XDG_RUNTIME_DIR": str(directory),
        }

    def trust(self, host: str, port: int = 22) -> None:
        scan = ["ssh-keyscan", "-T", "60", "-t", "ed25519", "-p", str(port), host]
        with self.known_hosts.open("ab") as file:
            file.write(subprocess.run(scan, capture_output=True, check=True).stdout)

    def disconnect(self) -> None:
        """Ends the shared connections, and their sessions."""
        for control in self.directory.glob("swarmlet-ssh-*/*"):
            command = [str(SSH), "-F", "/dev/null", "-S", control, "-O", "exit", "any"]
            subprocess.run(command, capture_output=True, check=False)


@contextmanager
def running_sshd(
    directory: Path, key: Path, *settings: str, variables: str = "", host: tuple[str, int] | None = None
) -> Iterator[int]:
    """Lets this user in with `key`, with this environment's programs; yields its port. It logs to `log`.

    It listens on loopback, or at port 22 of `host`: a lab host's address, and a process of that host.
    """
    directory.mkdir()
    address, port = (host[0], 22) if host else ("127.0.0.1", free_port())
    variables += f" HOME={directory} PATH={directory}:{Path(sys.executable).parent}:/usr/bin:/bin"
    lines = (
        *settings,
        f"ListenAddress {address}:{port}",
        f"HostKey {make_key(directory / 'host_key')}",
        f"AuthorizedKeysFile {key}.pub",
        f"SetEnv {variables}",
        *("PidFile none", "StrictModes no", "UsePAM no", "PermitUserRC no", "PasswordAuthentication no"),
    )
    (directory / "config").write_text("\n".join(lines) + "\n")
    command = [str(SSHD), "-D", "-f", str(directory / "config"), "-E", str(directory / "log")]
    if os.geteuid() == 0:
        # As root it needs this directory, which is not to be made on the machine.
        script = 'mount -t tmpfs -o mode=755 tmpfs /run && mkdir /run/sshd && exec "$@"'
        command = ["unshare", "--mount", "sh", "-c", script, "sh", *command]
    if host:
        command = [*hosts.in_network_of(host[1]), *command]
    server = subprocess.Popen(command, stdin=subprocess.DEVNULL)
    try:
        while True:
            with suppress(ConnectionError), socket.create_connection((address, port)):
                break
            assert server.poll() is None, (directory / "log").read_text()
            time.sleep(0.05)
        yield port
    finally:
        server.terminate()
        server.wait()


class Link:
    """A TCP proxy to a loopback port, which can delay or silently drop all data."""

    def __init__(self, target: int, delay_seconds: float = 0.0) -> None:
        self.delay_seconds = delay_seconds
        self.is_silent = False
        self._sockets = [socket.create_server(("127.0.0.1", 0))]
        self.port: int = self._sockets[0].getsockname()[1]
        threading.Thread(target=self._accept, args=(target,), daemon=True).start()

    def close(self) -> None:
        for sock in self._sockets:
            with sock, suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

    def _accept(self, target: int) -> None:
        with suppress(OSError):
            while True:
                ends = self._sockets[0].accept()[0], socket.create_connection(("127.0.0.1", target))
                self._sockets += ends
                for source, sink in (ends, ends[::-1]):
                    threading.Thread(target=self._forward, args=(source, sink), daemon=True).start()

    def _forward(self, source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(1 << 16):
                time.sleep(self.delay_seconds)
                if not self.is_silent:
                    sink.sendall(data)
            if not self.is_silent:
                sink.shutdown(socket.SHUT_WR)
