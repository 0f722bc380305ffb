"""The configuration that a daemon is started with."""

from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from socket import gethostname
from typing import TYPE_CHECKING

from swarmlet.api.v1.control_pb2_grpc import CommandsServicer
from swarmlet.ca.root import CERT_EXPIRY_MIN
from swarmlet.transport.addresses import DEFAULT_PORT

if TYPE_CHECKING:
    from swarmlet.raft.state import RaftSettings

DOCKER_CERTS = Path("/etc/swarmlet/docker")


@dataclass(frozen=True)
class DaemonConfig:
    state_dir: Path
    socket: Path
    socket_group: str = ""
    """Group whose members may use the local socket too; empty: the daemon's user alone."""
    commands: CommandsServicer | None = None
    """Runs short commands for the `swarmlet` program; None: the program runs all commands itself."""
    docker_socket: str = ""
    """Socket for Docker's clients, or "none"; empty: one beside `socket` if possible."""
    docker_tls_addr: str = ""
    """HOST:PORT for Docker's clients with a certificate; empty: none."""
    docker_certs: Path = DOCKER_CERTS
    """The directory with ca.pem, cert.pem and key.pem for `docker_tls_addr`."""
    listen_addr: str = f"0.0.0.0:{DEFAULT_PORT}"
    """IP:PORT of the mutual-TLS listener; joining nodes use the next port."""
    advertise_addr: str = ""
    """How other nodes reach this one: IP, IP:PORT or an interface name; empty: chosen at init or join."""
    data_path_addr: str = ""
    """IPv4 address or interface for the packets of containers; empty: the advertised address."""
    runtime: str = "auto"
    balancer: str = "auto"
    """For service addresses and published ports: "ipvs", "nftables", or "auto" for the first that works."""
    docker_host: str = ""
    hostname: str = ""
    """Overrides the host's name unless empty. Use `node_name` for the name in effect."""
    log_level: str = "info"
    log_format: str = "text"
    cert_expiry_min: timedelta = CERT_EXPIRY_MIN
    """The shortest lifetime of node certificates that users may set; lower only in tests of renewals."""
    restart_grace: timedelta = timedelta(minutes=1)
    """How long the node keeps its tasks after its daemon was stopped gracefully; 0: as after a crash."""
    metrics_addr: str = ""
    """HOST:PORT for metrics over HTTP; empty: none."""
    dashboard_addr: str = ""
    """HOST:PORT of the dashboard, or "none"; empty: on loopback, from the first request for a link."""
    dashboard_names: tuple[str, ...] = ()
    """Host names that the dashboard accepts, besides its addresses and this node's name."""
    dashboard_cert: Path | None = None
    """PEM file, the server's certificate first; None: the swarm signs one."""
    dashboard_key: Path | None = None
    """PEM file; None: the key is in the certificate's file."""
    acme_directory: str = ""
    """The ACME directory's URL, unless the swarm sets one; empty: the swarm's root signs for all routes."""
    raft: RaftSettings | None = None
    """None: the defaults."""

    @property
    def node_name(self) -> str:
        """The configured hostname, or else the host's current one, which may change while the daemon runs."""
        return self.hostname or gethostname()
