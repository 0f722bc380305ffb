"""`swarmlet daemon`: turns flags into a DaemonConfig and starts the daemon."""

import os
import sys
from datetime import timedelta
from pathlib import Path
from typing import Any, NoReturn

import click

from swarmlet.cli.framework.command import Command, Flag
from swarmlet.cli.values import DURATION, parse_positive_duration
from swarmlet.client.contexts import default_socket, default_state_dir
lazy from swarmlet.api.defaults import ACME_DIRECTORIES
lazy from swarmlet.ca.root import CERT_EXPIRY_MIN
lazy from swarmlet.cli.daemon_commands import DaemonCommands
lazy from swarmlet.node.config import DaemonConfig
lazy from swarmlet.node.daemon import run

_LEVELS = ("debug", "info", "warning", "error")


state_dir_flag = click.option(
    "--state-dir",
    type=click.Path(path_type=Path, file_okay=False),
    default=default_state_dir,
    metavar="dir",
    help="Where the state is kept (default /var/lib/swarmlet, or ~/.local/state/swarmlet without root)",
)


def _import_structlog() -> None:
    """Imports structlog without rich and pygments, whose tracebacks would show the values of variables."""
    sys.modules["rich"] = None  # type: ignore[assignment]
    try:
        import structlog  # noqa: F401
    finally:
        del sys.modules["rich"]


def _parse_restart_grace(text: str) -> timedelta:
    grace = timedelta(microseconds=parse_positive_duration(text) // 1000)
    if grace > timedelta(hours=1):
        raise ValueError("must not be longer than 1h")
    return grace


@click.command("daemon", cls=Command)
@state_dir_flag
@click.option(
    "--socket",
    type=click.Path(path_type=Path),
    default=default_socket,
    metavar="path",
    help="Local socket (default /run/swarmlet/swarmlet.sock, or $XDG_RUNTIME_DIR/swarmlet.sock without root)",
)
@click.option(
    "-G",
    "--group",
    "socket_group",
    default="",
    metavar="string",
    help="Group that may use the local socket (default: none)",
)
@click.option(
    "--docker-socket",
    default="",
    metavar="path",
    help='Socket for Docker\'s own clients, or "none" (default docker.sock beside the local socket)',
)
@click.option(
    "--docker-tls-addr",
    default="",
    metavar="host:port",
    help="Address for Docker's own clients with a certificate (default: none)",
)
@click.option(
    "--docker-certs",
    type=click.Path(path_type=Path, file_okay=False),
    default=Path("/etc/swarmlet/docker"),
    metavar="dir",
    help="Where ca.pem, cert.pem and key.pem for that address are (default /etc/swarmlet/docker)",
)
@click.option(
    "--listen-addr", default="0.0.0.0:2377", metavar="ip:port", help="Listen address (default 0.0.0.0:2377)"
)
@click.option(
    "--advertise-addr", default="", metavar="ip[:port]", help="Address at which other nodes reach this one"
)
@click.option(
    "--data-path-addr",
    default="",
    metavar="ip|interface",
    help="Address or interface for the packets of containers (default: the advertised address)",
)
@click.option(
    "--runtime",
    type=click.Choice(["auto", "docker", "process"]),
    default="auto",
    metavar="string",
    help='How to run tasks ("auto", "docker", "process") (default "auto")',
)
@click.option(
    "--balancer",
    type=click.Choice(["auto", "ipvs", "nftables"]),
    default="auto",
    metavar="string",
    help='Load balancer ("auto", "ipvs", "nftables") (default "auto": IPVS if the kernel has it)',
)
@click.option("--docker-host", default="", envvar="DOCKER_HOST", metavar="url", help="Docker Engine to use")
# Docker allows no less than 1h0m0s either: managers would do little but sign. The flag is for tests of
# renewals, like the project's own, which cannot wait for half an hour.
@click.option(
    "--cert-expiry-min",
    type=Flag("duration", parse_positive_duration, DURATION),
    hidden=True,
    help="Shortest lifetime of node certificates that the swarm accepts",
)
# Labs and tests set the variable to "none", so that no route there leads to a public authority.
@click.option(
    "--acme-directory",
    default="letsencrypt",
    envvar="SWARMLET_ACME_DIRECTORY",
    hidden=True,
    help="Authority for the certificates of routes, if the swarm names none",
)
@click.option("--hostname", default="", metavar="string", help="Name of this node (default: the host's name)")
@click.option(
    "--restart-grace",
    type=Flag("duration", _parse_restart_grace, f"{DURATION}, at most 1h"),
    default="1m",
    help="How long tasks stay on this node after its daemon was stopped in order (default 1m0s)",
)
@click.option(
    "--metrics-addr",
    default="",
    metavar="host:port",
    help="Address for Prometheus metrics, /healthz and /readyz (default: none)",
)
@click.option(
    "--dashboard-addr",
    default="",
    metavar="host:port",
    help='Address for the dashboard, or "none" (default 127.0.0.1:8377, on request)',
)
@click.option(
    "--dashboard-name",
    "dashboard_names",
    multiple=True,
    metavar="name",
    help="Additional host name for the dashboard, besides this node's name",
)
@click.option(
    "--dashboard-cert",
    type=click.Path(path_type=Path),
    metavar="file",
    help="Certificate of the dashboard, PEM (default: one that the swarm signs)",
)
@click.option(
    "--dashboard-key",
    type=click.Path(path_type=Path),
    metavar="file",
    help="Private key of that certificate, PEM (default: in the same file)",
)
@click.option(
    "--log-level",
    type=click.Choice(_LEVELS),
    default="info",
    metavar="string",
    help='Least severe message logged ("debug", "info", "warning", "error") (default "info")',
)
@click.option(
    "--log-format",
    type=click.Choice(["text", "json"]),
    default="text",
    metavar="string",
    help='How messages are written ("text", "json") (default "text")',
)
def daemon(state_dir: Path, socket: Path, cert_expiry_min: int | None, **flags: Any) -> NoReturn:
    """Run a node: an agent, and a manager while the node has that role"""
    _import_structlog()
    expiry_min = timedelta(microseconds=cert_expiry_min // 1000) if cert_expiry_min else CERT_EXPIRY_MIN
    directory = flags["acme_directory"]
    flags["acme_directory"] = {**ACME_DIRECTORIES, "none": ""}.get(directory, directory)
    status = run(
        DaemonConfig(
            state_dir=state_dir.absolute(),
            socket=socket.absolute(),
            commands=DaemonCommands(socket.absolute()),
            cert_expiry_min=expiry_min,
            **flags,
        )
    )
    sys.stderr.flush()
    # Everything is closed. Python would still wait for threads that call the engine, and the engine takes
    # half a minute to stop a container on a network of this daemon.
    os._exit(status)
