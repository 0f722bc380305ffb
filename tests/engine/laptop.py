"""A laptop's user, who is not root but may use an engine, like a member of the group docker."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from swarmlet.lab import cluster
from tests.e2e.labs import Commands
from tests.engine.engine import PrivateEngine

UID = 61234
OTHER_NETWORK = ("unshare", "--net", "sh", "-ec", 'ip link set lo up; exec "$@"', "sh")
"""The engine is then out of reach, as Docker Desktop's is."""
_DECOY = "ip link add docker0 up type bridge; ip address add 172.17.0.1/16 dev docker0"
OTHER_NETWORK_WITH_BRIDGE = (*OTHER_NETWORK, "sh", "-ec", f'{_DECOY}; exec "$@"', "sh")
"""The same, beside the default bridge of a second engine."""
HIDDEN_PROCESSES = (
    *("unshare", "--mount", "sh", "-ec"),
    *('mount -t proc -o hidepid=invisible proc /proc; exec "$@"', "sh"),
)


@dataclass
class Laptop(Commands):
    """Runs every command as the user. `wrapper` comes before it, and is inherited by a lab's daemons."""

    wrapper: Sequence[str] = ()

    def _run(self, words, environment, stdin, timeout):
        as_user = ("setpriv", f"--reuid={UID}", f"--regid={UID}", "--clear-groups")
        home = str(self.directory.parent)
        return subprocess.run(
            [*self.wrapper, *as_user, sys.executable, "-m", "swarmlet", *words],
            env={**environment, "HOME": home, "TMPDIR": home},
            cwd=home,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )

    def up(self, *options: str) -> str:
        """Makes a lab of one node, and returns what the command has printed."""
        output = self.swarmlet("lab", "up", "--managers", "1", *options, errors=True)
        self.host = f"unix://{self.directory / 'manager1' / 'swarmlet.sock'}"
        return output


@contextmanager
def laptop_with(engine: PrivateEngine) -> Iterator[Laptop]:
    """Lets the user into the engine, and removes their lab afterwards. Skips if they cannot run Swarmlet."""
    if not all(folder.stat().st_mode & 0o001 for folder in Path(__file__).parents):
        pytest.skip("other users cannot read the checkout")
    engine.directory.chmod(0o711)
    os.chown(engine.directory / "docker.sock", 0, UID)
    home = Path(tempfile.mkdtemp(prefix="swl-", dir="/tmp"))
    os.chown(home, UID, UID)
    laptop = Laptop(home / "lab")
    try:
        yield laptop
    finally:
        if cluster.traces(laptop.directory):
            cluster.down(laptop.directory)
        shutil.rmtree(home)
