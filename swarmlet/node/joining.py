"""A joining node's calls to the managers: it gets an identity, and gives that back if the join fails."""

from __future__ import annotations

from collections.abc import Sequence

import grpc
import structlog

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.api.v1 import ca_pb2_grpc
from swarmlet.ca.identity import Identity
from swarmlet.ca.root import MANAGER_NAME
from swarmlet.node.config import DaemonConfig
from swarmlet.node.host import advertise
from swarmlet.node.state.directory import Membership
from swarmlet.transport.addresses import split_address
from swarmlet.transport.bootstrap import join
from swarmlet.transport.grpc_credentials import channel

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
    address = advertised or f"{response.observed_address}:{port}"
    membership = advertise.new_membership(
        identity, address, response.manager_addresses, config, request, listen
    )
    return identity, membership, response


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
