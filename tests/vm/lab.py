"""Three virtual machines and a swarm on them that Ansible made, to look around in.

`python -m tests.vm.lab`, as root: makes them, sets them up, says how to get in, and removes them at Ctrl-C.
"""

from __future__ import annotations

import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.deploy import playbook_swarm
from tests.deploy.playbook_swarm import AnsibleSwarm
from tests.deploy.wheels import pack_requirements
from tests.vm import uml
from tests.vm.machines import VirtualMachines

NODES = ("node1", "node2", "node3")


def why_not() -> str | None:
    """Why there can be no such machines here; None when there can."""
    return uml.why_not() or playbook_swarm.why_not("debootstrap", "ssh")


@contextmanager
def bare_machines() -> Iterator[AnsibleSwarm]:
    """Switched on, with nothing installed. Nothing is left of them afterwards."""
    machines = VirtualMachines(Path(tempfile.mkdtemp(prefix="swvm-")))
    try:
        pack_requirements(machines.directory / "wheels")
        machines.make_disk()
        machines.boot(*NODES)
        yield AnsibleSwarm(machines, NODES, own_kernels=True)
    finally:
        machines.close()


def main() -> None:
    if reason := why_not():
        sys.exit(reason)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(KeyboardInterrupt), bare_machines() as here:
        here.play("site")
        for name in NODES:
            sys.stdout.write(f"{name}: ssh -i {here.machines.key} root@{here.machines.address(name)}\n")
        sys.stdout.write("Ctrl-C removes them.\n")
        sys.stdout.flush()
        signal.pause()


if __name__ == "__main__":
    main()
