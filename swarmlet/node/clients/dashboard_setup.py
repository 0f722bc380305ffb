"""Prepares the dashboard of this daemon: its certificate, and the host names that it accepts."""

import asyncio
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from cryptography import x509

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from swarmlet.ca.root import PAGES_LIFETIME, RootCA, split_certificates
from swarmlet.dashboard.server import Certificate, Dashboard, GetCertificate
from swarmlet.node.config import DaemonConfig

if TYPE_CHECKING:
    from swarmlet.control.serving.frontend import Node
    from swarmlet.node.swarm import SwarmNode

    class Owner(Node, Protocol):
        """The daemon's interface that the dashboard needs."""

        @property
        def swarm(self) -> SwarmNode | None: ...


def make_dashboard(config: DaemonConfig, owner: Owner) -> Dashboard:
    """Returns the dashboard for the daemon's flags.

    Raises InvalidArgument for an invalid name, and FailedPrecondition for an unreadable certificate.
    """
    names = config.dashboard_names
    for name in names:
        if not name.isascii():
            sent = name.encode("idna").decode()
            raise InvalidArgument(f"--dashboard-name {name}: write it as browsers send it: {sent}")
    if config.dashboard_cert:
        user_certificate = _load_certificate(config.dashboard_cert, config.dashboard_key)
        names = (*names, *_dns_names_in(user_certificate, config.dashboard_cert))
    return Dashboard(
        owner,
        address=config.dashboard_addr,
        names=names,
        certificate=_certificate_provider(config, owner, names),
        is_always_certified=config.dashboard_cert is not None,
        shared_key=lambda: _shared_key(owner),
    )


def _cluster(owner: Owner) -> pb.Cluster | None:
    """The swarm's cluster object, which only managers have."""
    swarm = owner.swarm
    return None if swarm is None or swarm.manager is None else swarm.manager.store.view.cluster()


def _shared_key(owner: Owner) -> bytes:
    """Returns the root CA's private key, as a secret that all managers share; empty on other nodes."""
    cluster = _cluster(owner)
    return b"" if cluster is None else cluster.root_ca.private_key_pem


def _load_certificate(certificate: Path, key: Path | None) -> Certificate:
    """Reads the user's certificate and key, which may be in one file. Raises FailedPrecondition."""
    return Certificate(_read_file(certificate), _read_file(key or certificate))


def _read_file(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise FailedPrecondition(f"cannot read {path} for the dashboard: {error.strerror}") from error


def _dns_names_in(certificate: Certificate, path: Path) -> tuple[str, ...]:
    try:
        leaf = split_certificates(certificate.chain_pem)[0]
        names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (ValueError, x509.ExtensionNotFound) as error:
        raise FailedPrecondition(f"{path} has no certificate with a server's names: {error}") from error
    return tuple(names.get_values_for_type(x509.DNSName))


def _certificate_provider(config: DaemonConfig, owner: Owner, names: tuple[str, ...]) -> GetCertificate:
    """Returns a function that provides the dashboard's certificate.

    That is the user's, read anew each time, or else one signed by the swarm's current root.
    """
    signed: Certificate | None = None
    signed_at = datetime.min.replace(tzinfo=UTC)
    signed_by = b""
    signed_for: list[str] = []

    async def current() -> Certificate:
        nonlocal signed, signed_at, signed_by, signed_for
        if config.dashboard_cert:
            return await asyncio.to_thread(_load_certificate, config.dashboard_cert, config.dashboard_key)
        now, cluster = datetime.now(UTC), _cluster(owner)
        root = signed_by if cluster is None else cluster.root_ca.certificate_pem
        # Only the event loop may read the daemon's state.
        current_names = [
            *filter(None, [owner.hostname, "localhost", "127.0.0.1", owner.info().node_addr, *names])
        ]
        is_fresh = signed_at <= now <= signed_at + PAGES_LIFETIME / 2
        if signed is None or root != signed_by or not is_fresh or not set(current_names) <= set(signed_for):
            signed, signed_at = await asyncio.to_thread(_sign_certificate, cluster, current_names, now), now
            signed_by, signed_for = b"" if cluster is None else root, current_names
        return signed

    return current


def _sign_certificate(cluster: pb.Cluster | None, names: list[str], now: datetime) -> Certificate:
    """Issues a certificate for `names` from the swarm's root, or from a throwaway root without a cluster."""
    if cluster is None:
        # There is nothing to show yet, but visitors are told why.
        root = RootCA.create(now)
    else:
        root = RootCA(cluster.root_ca.certificate_pem, cluster.root_ca.private_key_pem)
    chain, key = root.sign_pages([*dict.fromkeys(names)], now)
    return Certificate(chain, key, is_provisional=cluster is None)
