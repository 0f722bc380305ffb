"""Serves nodes' requests for certificates on any manager, and forwards them if another manager leads."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import grpc
import structlog

from swarmlet.api import pb
from swarmlet.api.errors import NotLeader, SwarmletError, Unavailable, UnknownOutcome
from swarmlet.api.v1 import ca_pb2_grpc
from swarmlet.control.membership.certificates import CertificateAuthority
from swarmlet.control.serving.forwarding import PAUSE_SECONDS
from swarmlet.control.serving.grpc import call, reporting_errors
from swarmlet.control.serving.quorum_errors import is_certainly_lost
from swarmlet.manager.calls.forwarded_calls import CallsToLeader
from swarmlet.raft.node import RaftNode
from swarmlet.transport.authorization import peer_of

JOIN_LEADER_SECONDS = 7.0
"""How long a joining node's request waits for a leader; a little less than the node itself waits."""

log = structlog.get_logger(__name__)


class CertificateService(ca_pb2_grpc.CertificatesServicer):
    """The gRPC service for nodes that have a certificate, and `issue_to_joining` for the bootstrap port."""

    def __init__(
        self,
        authority: CertificateAuthority,
        raft: RaftNode,
        *,
        to_leader: Callable[[str], CallsToLeader | None],
        leader_channel: Callable[[pb.RaftMember], grpc.aio.Channel],
        no_leader: Callable[[], SwarmletError],
    ) -> None:
        self._authority = authority
        self._raft = raft
        self._to_leader = to_leader
        self._leader_channel = leader_channel
        self._no_leader = no_leader

    async def Issue(  # noqa: N802 - the service's name
        self, request: pb.IssueCertificateRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> pb.IssueCertificateResponse:
        async with reporting_errors(context):
            return await self._authority.issue(request, request.advertise_address)

    async def Renew(  # noqa: N802 - the service's name
        self, request: pb.RenewCertificateRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> pb.RenewCertificateResponse:
        async with reporting_errors(context):
            node = peer_of(context)
            if leader := self._to_leader(node.node_id):
                return await leader.renew(request)
            return await self._authority.renew(node, request.csr_pem)

    async def Withdraw(  # noqa: N802 - the service's name
        self, request: pb.WithdrawRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> pb.WithdrawResponse:
        """Removes the entry of the calling node, which has abandoned its join."""
        async with reporting_errors(context):
            await self._authority.withdraw(peer_of(context))
            return pb.WithdrawResponse()

    async def issue_to_joining(
        self, request: pb.IssueCertificateRequest, peer_ip: str
    ) -> pb.IssueCertificateResponse:
        """Issues a certificate to a joining node; forwards the request if another manager leads."""
        change_count = 0
        with suppress(TimeoutError):
            async with asyncio.timeout(JOIN_LEADER_SECONDS):
                while not is_certainly_lost(self._raft):
                    try:
                        response = await self._issue_by_leader(request, peer_ip)
                        response.peer_address = peer_ip
                        return response
                    except (NotLeader, Unavailable, UnknownOutcome) as error:
                        # Safe to repeat, whatever the outcome was: the same key always means the same node.
                        log.debug("a joining node waits for a leader", peer=peer_ip, reason=error.message)
                    with suppress(TimeoutError):
                        async with asyncio.timeout(PAUSE_SECONDS):
                            change_count = await self._raft.leadership(change_count)
        raise self._no_leader()

    async def _issue_by_leader(
        self, request: pb.IssueCertificateRequest, peer_ip: str
    ) -> pb.IssueCertificateResponse:
        leader = self._raft.leader
        if leader is None or leader.node_id == self._raft.node_id:
            return await self._authority.issue(request, peer_ip)
        if not request.advertise_address:
            request.advertise_address = peer_ip
        stub = ca_pb2_grpc.CertificatesStub(self._leader_channel(leader))
        return await call(stub.Issue, request, timeout=JOIN_LEADER_SECONDS)
