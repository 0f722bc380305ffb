"""The daemons of a lab of hosts."""

from swarmlet.lab import hostinit
from tests.e2e.labs import Commands


def restart_daemon(lab: Commands, node: str, *flags: str) -> None:
    """Restarts the daemon of a lab's host with additional flags."""
    directory = lab.directory / node
    plan = hostinit.Plan.load(directory)
    (daemon,) = (service for service in plan.services if service.name == "daemon")
    daemon.command.extend(flags)
    plan.save(directory)
    lab.kill_daemon(node)
    lab.lab("start", node)
