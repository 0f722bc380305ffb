"""The daemons of a lab of hosts."""

import os
import signal

from swarmlet.lab import cluster, hostinit
from tests.e2e.conftest import Commands


def restart_daemon(lab: Commands, node: str, *flags: str) -> None:
    """Has the daemon of a lab's host start anew, with more flags."""
    directory = lab.directory / node
    plan = hostinit.Plan.load(directory)
    (daemon,) = (service for service in plan.services if service.name == "daemon")
    daemon.command.extend(flags)
    plan.save(directory)
    running = cluster.Lab.load(lab.directory)
    for pid in running.daemon_pids(node):
        os.kill(pid, signal.SIGKILL)
    lab.until(lambda: not running.daemon_pids(node), "the daemon's end")
    lab.lab("start", node)
