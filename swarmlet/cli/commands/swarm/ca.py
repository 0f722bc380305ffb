"""`swarmlet swarm ca`: show the swarm's root certificate, replace it, and watch that happen.

Also reads the files of a root that the user brings. A key is only given by the name of its file, since every
user of the machine can read command lines.
"""

import hashlib
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import click

from swarmlet.cli.framework.command import BoolFlag, Command, Flag
from swarmlet.cli.framework.flags import quiet_flag
from swarmlet.cli.values import DURATION, parse_positive_duration
from swarmlet.cli.wait.timeout import may_be_left
from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions
from swarmlet.util.textfile import decode
lazy from swarmlet.api import pb
lazy from swarmlet.api.enum_names import word_of
lazy from swarmlet.cli.output.screen import display_for
lazy from swarmlet.client.client import Client

POLL_SECONDS = 0.2
"""The interval at which the nodes are polled, as in Docker."""
FILE_BYTES_MAX = 64 * 1024
WAITING_NAMES_MAX = 5

_DIGEST = "desired root digest"
_CERTIFICATES = "  rotated TLS certificates"
_ROOTS = "  rotated CA certificates"
_WAITING = "  waiting for"


@click.command("ca", cls=Command)
@click.option("--ca-cert", metavar="pem-file", help="Path to the PEM-formatted root CA certificate to use")
@click.option("--ca-key", metavar="pem-file", help="Path to the PEM-formatted root CA key to use")
@click.option(
    "--cert-expiry",
    type=Flag("duration", parse_positive_duration, DURATION),
    help="Validity period of node certificates (default 2160h0m0s)",
)
@BoolFlag.option(
    "-d", "--detach", help="Exit immediately instead of waiting for the root rotation to converge"
)
@quiet_flag
@BoolFlag.option(
    "--rotate", help="Rotate the swarm CA - if no certificate or key are provided, new ones will be generated"
)
@click.pass_obj
def ca(
    options: GlobalOptions,
    ca_cert: str | None,
    ca_key: str | None,
    cert_expiry: int | None,
    detach: bool,
    quiet: bool,
    rotate: bool,
) -> None:
    """Display and rotate the root CA"""
    if not rotate:
        for flag, value in (("ca-cert", ca_cert), ("ca-key", ca_key), ("cert-expiry", cert_expiry)):
            if value is not None:
                raise CliError(f"`--{flag}` flag requires the `--rotate` flag to update the CA")
        client = options.connect()
        _show(client)
        return
    certificate, key = read_root(ca_cert, ca_key)

    def edit(cluster: pb.Cluster) -> None:
        config = cluster.spec.ca_config
        if cert_expiry is not None:
            config.node_cert_expiry_ns = cert_expiry
        if certificate:
            config.signing_ca_cert = certificate.decode("ascii")
            config.signing_ca_key = key.decode("ascii")
        else:
            config.force_rotate += 1

    client = options.connect()
    client.update(pb.Cluster, None, edit)
    if detach:
        return
    with may_be_left("swarm ca"):
        _watch(client, quiet=quiet)
    if not quiet:
        _show(client)


def read_root(ca_cert: str | None, ca_key: str | None) -> tuple[bytes, bytes]:
    """Reads the root CA's certificate and key; empty if neither is given. Raises CliError if only one is."""
    if ca_cert is None and ca_key is None:
        return b"", b""
    if ca_cert is None:
        raise CliError("the --ca-key flag requires that a --ca-cert flag be provided as well")
    if ca_key is None:
        raise CliError("the --ca-cert flag requires that a --ca-key flag be provided as well")
    return _read_pem_file(ca_cert, "certificate"), _read_pem_file(ca_key, "key")


def _read_pem_file(path: str, what: str) -> bytes:
    try:
        with Path(path).open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else "not a path"
        raise CliError(f"cannot read the CA {what} from {path}: {reason}") from None
    if len(data) > FILE_BYTES_MAX:
        raise CliError(f"{path} is too large to be a CA {what}: give a PEM file that holds only the {what}")
    try:
        data = decode(data, path).encode()
    except ValueError:
        pass  # reported below
    if b"-----BEGIN " not in data or not data.isascii():
        raise CliError(f"{path} does not hold a CA {what} in PEM")
    return data


def _show(client: Client) -> None:
    """Prints the trusted root, which can be piped, and on stderr what a rotation waits for."""
    progress = _poll(client)
    if not progress.trusted:
        raise CliError("No CA information available")
    click.echo(progress.trusted.strip())
    if progress.is_rotating:
        click.echo(
            f"a root rotation to {progress.digest} is in progress: {progress.certified}/{progress.total} "
            f"nodes have a certificate from the new root{progress.waiting and '; waiting for '}"
            f"{progress.waiting}",
            err=True,
        )


@dataclass(frozen=True)
class RotationProgress:
    """The progress of a root CA rotation across the nodes."""

    trusted: str
    digest: str
    is_rotating: bool
    total: int
    certified: int
    trusting: int
    waiting: str
    """Unreachable nodes for which the rotation has to wait, in words."""

    @property
    def is_done(self) -> bool:
        return not self.is_rotating and self.total == self.certified == self.trusting


def _issuer(info: pb.TLSInfo) -> tuple[bytes, bytes]:
    return info.cert_issuer_subject, info.cert_issuer_public_key


def _names(nodes: Sequence[pb.Node]) -> str:
    """Lists the first nodes as "hostname (state)", and counts the rest."""
    reported = [
        f"{n.description.hostname or n.id} ({word_of(pb.NodeState, n.status.state)})"
        for n in nodes[:WAITING_NAMES_MAX]
    ]
    more = len(nodes) - len(reported)
    return ", ".join([*reported, f"{more} more"] if more else reported)


def _poll(client: Client) -> RotationProgress:
    """Queries the cluster and its nodes once for the progress of the root rotation."""
    cluster, nodes = client.get(pb.Cluster), client.find(pb.Node)
    cluster_tls = cluster.tls_info
    desired = cluster.desired_root_pem or cluster_tls.trust_root
    done = [node for node in nodes if _issuer(node.description.tls_info) == _issuer(cluster_tls)]
    trusting = [node for node in nodes if node.description.tls_info.trust_root == desired]
    stuck = [
        node
        for node in nodes
        if node.status.state != pb.NODE_STATE_READY and not (node in done and node in trusting)
    ]
    return RotationProgress(
        trusted=cluster_tls.trust_root,
        digest="sha256:" + hashlib.sha256(desired.encode()).hexdigest(),
        is_rotating=cluster.root_rotation_in_progress,
        total=len(nodes),
        certified=len(done),
        # As in Docker: until all certificates are from the new root, the old one is trusted too.
        trusting=0 if cluster.root_rotation_in_progress else len(trusting),
        waiting=_names(stuck),
    )


def _watch(client: Client, *, quiet: bool) -> None:
    """Draws the progress until the rotation is over."""
    display = display_for(quiet=quiet)
    has_bars = sys.stdout.isatty()
    for name in (_DIGEST, _CERTIFICATES, _ROOTS):
        display.prepare(name)
    try:
        while True:
            progress = _poll(client)
            display.show(_DIGEST, progress.digest)
            for name, count in ((_CERTIFICATES, progress.certified), (_ROOTS, progress.trusting)):
                share = count / max(1, progress.total)
                display.show(name, f"{count}/{progress.total} nodes", share=share if has_bars else None)
            if progress.waiting:
                display.show(_WAITING, f"{progress.waiting}: start it again, or remove it from the swarm")
            if progress.is_done:
                return
            time.sleep(POLL_SECONDS)
    finally:
        display.close()
