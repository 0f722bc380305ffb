"""A joining node's calls to the managers: it gets an identity, and gives that back if the join fails.

A member that cannot reach its swarm by itself joins it in the same way. It proves that it has its key, and
keeps its id and its role.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

import grpc
import structlog

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.api.features import OLDEST_PEER_LEVEL
from swarmlet.api.releases import OLDEST_PEER, WAY_FORWARD
from swarmlet.api.v1 import ca_pb2_grpc
from swarmlet.ca import tokens
from swarmlet.ca.identity import Identity
from swarmlet.ca.root import MANAGER_NAME, join_certificates, root_digest, split_certificates
from swarmlet.node.config import DaemonConfig
from swarmlet.node.host import advertise
from swarmlet.node.state.directory import Membership
from swarmlet.transport.addresses import join_address, split_address
from swarmlet.transport.bootstrap import join
from swarmlet.transport.grpc_credentials import channel

if TYPE_CHECKING:
    from swarmlet.node.swarm import SwarmNode

WITHDRAW_TIMEOUT_SECONDS = 5.0

log = structlog.get_logger(__name__)


async def request_identity(
    request: pb.SwarmJoinRequest, config: DaemonConfig
) -> tuple[Identity, Membership, pb.IssueCertificateResponse]:
    """Gets this node its first certificate, and with it an entry in the swarm. Raises SwarmletErrors."""
    listen = advertise.requested_listen_address(request.listen_addr, config)
    requested = request.advertise_addr or config.advertise_addr
    try:
        advertised = advertise.advertise_address(requested, listen)
    except SwarmletError:
        if requested:
            raise
        # The manager then reports the address from which this node connects.
        advertised = ""
    identity, response = await join(
        request.remote_address,
        request.token,
        availability=request.availability,
        hostname=config.node_name,
        advertise_address=advertised,
    )
    _, port = split_address(listen)
    address = advertised or join_address(response.observed_address, port)
    membership = advertise.new_membership(
        identity, address, response.manager_addresses, config, request, listen
    )
    return identity, membership, response


def refuse_old_swarm(response: pb.IssueCertificateResponse) -> None:
    """Raises FailedPrecondition if the swarm that has admitted this node has a manager that is too old."""
    if response.feature_level < OLDEST_PEER_LEVEL:
        raise FailedPrecondition(
            f"a manager of that swarm is older than Swarmlet {OLDEST_PEER}. {WAY_FORWARD}"
        )


def is_return(swarm: SwarmNode, request: pb.SwarmJoinRequest) -> bool:
    """Whether the join token is for the node's own swarm, and the node needs the join to reach it.

    It does if its certificate has expired, or if it has no session and does not know that manager. Raises
    InvalidArgument for a malformed token or address.
    """
    if swarm.error or (swarm.is_connected and not swarm.has_expired):
        return False
    is_known = split_address(request.remote_address) in map(split_address, swarm.membership.managers)
    if is_known and not swarm.has_expired:
        return False
    roots = [join_certificates([root]) for root in split_certificates(swarm.identity.root_pem)]
    return tokens.parse(request.token).digest in map(root_digest, roots)


async def rejoin(swarm: SwarmNode, request: pb.SwarmJoinRequest) -> pb.SwarmJoinResponse:
    """Renews the node's certificate with a join token, keeping its id. Raises SwarmletErrors."""
    await swarm.rejoin(request.remote_address, request.token)
    identity = swarm.identity
    response = pb.SwarmJoinResponse(
        node_id=identity.node_id,
        role=identity.role,
        former_note=f"It is node {identity.node_id} again, with its role and labels.",
    )
    if request.advertise_addr or request.listen_addr or request.data_path_addr or request.availability:
        response.warnings.append("a node that returns keeps its addresses and its availability")
    return response


async def withdraw(identity: Identity, managers: Sequence[str]) -> None:
    """Asks the managers in turn to remove the entry of a join that has failed. Only the leader can."""
    errors = {}
    for address in managers:
        try:
            async with channel(address, identity, target=MANAGER_NAME) as connection:
                stub = ca_pb2_grpc.CertificatesStub(connection)
                await stub.Withdraw(pb.WithdrawRequest(), timeout=WITHDRAW_TIMEOUT_SECONDS)
            return
        except grpc.aio.AioRpcError as error:
            errors[address] = error.details()
    # No warning: the removal ends all calls of the node, perhaps also the one that asked for it.
    log.info("the swarm may keep the entry of a join that has failed", node=identity.node_id, errors=errors)
