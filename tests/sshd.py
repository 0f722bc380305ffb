"""OpenSSH for tests: a server on loopback, and a client that reads nothing of the user's own."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.freeport import free_port

SSH = shutil.which("ssh")
SSHD = shutil.which("sshd", path=f"{os.environ['PATH']}:/usr/sbin")


def make_key(path: Path) -> Path:
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", path], check=True)
    return path


class Laptop:
    """A user's settings in `directory`, whose path must be short. Its `ssh` is the system's, with them."""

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
def running_sshd(directory: Path, key: Path, *settings: str, variables: str = "") -> Iterator[int]:
    """Lets this user in with `key`, with this environment's programs; yields its port. It logs to `log`."""
    directory.mkdir()
    port = free_port()
    variables += f" HOME={directory} PATH={directory}:{Path(sys.executable).parent}:/usr/bin:/bin"
    lines = (
        *settings,
        f"ListenAddress 127.0.0.1:{port}",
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
    server = subprocess.Popen(command, stdin=subprocess.DEVNULL)
    try:
        while True:
            with suppress(ConnectionError), socket.create_connection(("127.0.0.1", port)):
                break
            assert server.poll() is None, (directory / "log").read_text()
            time.sleep(0.05)
        yield port
    finally:
        server.terminate()
        server.wait()
