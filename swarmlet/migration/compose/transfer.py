"""Hands the old server's data to the nodes, in two steps.

First `volume import` fills a volume under a temporary name, which is read back and compared. Only then does
the real volume get that data, as in a restore, which keeps what the volume had. So a service never
finds half a copy, whenever the command is interrupted.
"""

import tarfile
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing
from functools import partial

from swarmlet.api import pb
from swarmlet.client import attention
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, DaemonError, NotFound
from swarmlet.client.requests import warn
from swarmlet.client.upload import send_data
from swarmlet.migration.compose.archive import Contents, read_contents, repack
from swarmlet.migration.compose.old_server import OldServer
from swarmlet.migration.compose.placement import Placed
from swarmlet.rules.data.volumes import SHARED, import_name


def find_old_node(client: Client, server: OldServer, nodes: Sequence[pb.Node]) -> str:
    """Returns the id of the node that has the old server's engine; empty if none has. Raises CliError.

    Host names and engine ids repeat among cloned machines, so it looks for a volume that it has just made.
    """
    marker = server.create_marker()
    for node in nodes:
        if node.status.state == pb.NODE_STATE_READY and node.description.engine.runtime == "docker":
            try:
                list(_export(client, marker, node))
            except DaemonError as error:
                if not isinstance(error, NotFound):
                    raise
            else:
                return node.id
    return ""


def copy(client: Client, server: OldServer, placed: Placed) -> Contents:
    """Fills and verifies the temporary volume. Raises CliError."""
    item, contents = placed.item, Contents()
    name = import_name(item.name)

    def chunks() -> Iterator[bytes]:
        with server.archive(item.source) as stream:
            yield from repack(
                stream, item.files, contents, item.subfolders, partial(server.archive, item.source)
            )

    # The links were the same on the old server, and only a container follows them.
    request = pb.ImportVolumeRequest(
        name=name, node=placed.node.id, allows_outside_links=True, work_id=client.work_id
    )
    responses = list(send_data(client, client.control.ImportVolume, request, chunks()))
    warn(filter(None, (response.warning for response in responses)), "WARNING: ")
    if not any(response.is_done for response in responses):
        raise CliError(f"the copy of {item} was interrupted")
    try:
        with closing(_export(client, name, placed.node)) as exported:
            stored = read_contents(exported)
    except tarfile.TarError as error:
        raise CliError(f"cannot read the copy of {item} back: {error}") from None
    if path := contents.first_difference(stored):
        raise CliError(f"the copy of {item} on {placed.hostname} differs from the original at {path!r}")
    return contents


def discard(client: Client, name: str, node_id: str) -> None:
    """Removes the temporary volume for this volume or path, if the node has one. Raises CliError."""
    request = pb.RemoveVolumeRequest(name=import_name(name), node=node_id, work_id=client.work_id)
    try:
        list(client.stream(client.control.RemoveVolume, lambda: request))
    except DaemonError as error:
        if not isinstance(error, NotFound):
            raise


def install(client: Client, placed: Placed) -> pb.RestoreVolumeResponse:
    """Gives the volume or path the verified data. Raises CliError."""
    name, replica = placed.key
    request = pb.RestoreVolumeRequest(
        name=name, replica=replica, node=placed.node.id, kept_name=import_name(name), work_id=client.work_id
    )
    responses = list(client.stream(client.control.RestoreVolume, lambda: request, may_repeat=lambda: False))
    if not responses or not responses[-1].is_done:
        raise CliError(f"the replacement of {placed.item} was interrupted")
    result: pb.RestoreVolumeResponse = responses[-1]
    return result


def claim(client: Client, placed: Placed) -> None:
    """Claims the volume or path on its node, so that its services are scheduled there.

    The claim is forced, since an old server that is a node may have a volume of the same name.
    """
    name, replica = placed.key
    request = pb.ClaimVolumeRequest(
        name=name, replica=replica, node=placed.node.id, force=True, owner=placed.item.owner
    )
    bound = (
        pb.ClaimVolumeRequest(name=volume, replica=SHARED, node=placed.node.id, force=True)
        for volume in placed.item.volumes
    )
    for claim_request in (request, *bound):
        attention.warn(client.write(client.control.ClaimVolume, claim_request).warnings)


def _export(client: Client, name: str, node: pb.Node) -> Generator[bytes]:
    """Yields the tar archive of a node's volume in chunks."""
    request = pb.ExportVolumeRequest(name=name, node=node.id)
    responses = client.stream(client.control.ExportVolume, lambda: request, may_repeat=lambda: False)
    try:
        for response in responses:
            yield response.data
    finally:
        responses.cancel()
