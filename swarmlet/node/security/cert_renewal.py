"""Renews this node's certificate before it expires, and when the cluster's root CA changes.

`SwarmNode` makes one renewer, runs it, and passes on what the leader says at the start of a session
and whenever it changes. Code that needs the identity asks the renewer for the present one; open
connections keep the one that they were made with.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import TYPE_CHECKING

import grpc
import structlog

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument, SwarmletError, Unavailable, from_code
from swarmlet.api.v1 import ca_pb2_grpc
from swarmlet.ca.identity import Identity, new_key_and_csr
from swarmlet.ca.root import MANAGER_NAME, join_certificates, split_certificates
from swarmlet.node.connection_warnings import certificate_remedy
from swarmlet.transport.authorization import Peer
from swarmlet.transport.grpc_credentials import channel

if TYPE_CHECKING:
    from swarmlet.control.certificates import CertificateAuthority

CALL_TIMEOUT_SECONDS = 10.0
RETRY_SECONDS_MIN = 0.2
RETRY_SECONDS_MAX = 10.0
SPREAD_SECONDS = 0.5
"""The period over which nodes spread a request that all of them have to make."""
POLL_SECONDS_MAX = 10.0
"""The longest pause between looks at the wall clock, which may be set or stop while the machine sleeps."""

log = structlog.get_logger(__name__)


@dataclass(eq=False, kw_only=True)
class CertificateRenewer:
    """Run it for as long as the node is in the swarm. `renew` may be called at the same time."""

    identity: Identity
    save: Callable[[Identity, pb.ManagerLock | None], None]
    """Makes an identity durable."""
    managers: Callable[[], Sequence[str]]
    """Addresses to ask."""
    own_authority: Callable[[], CertificateAuthority | None]
    """The CA on this node while it leads, which signs without a connection; otherwise None."""
    changed: Callable[[], None]
    """Called after every change of the identity."""
    now: Callable[[], datetime]
    rng: random.Random
    _desired_issuer: bytes = field(init=False, default=b"")
    _reported: asyncio.Event = field(init=False, default_factory=asyncio.Event)
    _changing: asyncio.Lock = field(init=False, default_factory=asyncio.Lock)

    def __post_init__(self) -> None:
        self._due = self.identity.renew_at(self.rng)
        self._desired_roots = self.identity.root_pem

    @property
    def is_expired(self) -> bool:
        """Whether the certificate has expired, so that other nodes refuse this one and cannot renew it."""
        return self.now() > self.identity.not_after

    def any_manager(self, address: str) -> grpc.aio.Channel:
        return channel(address, self.identity, target=MANAGER_NAME)

    def follow(self, info: pb.SessionInfo) -> None:
        """Records the leader's list of trusted roots, and the key that should have signed the certificate."""
        if not info.trusted_roots_pem:
            return
        self._desired_roots = info.trusted_roots_pem
        self._desired_issuer = info.issuer_public_key
        if self._trusts_others() or self._has_other_issuer():
            self._reported.set()

    async def run(self) -> None:
        """Works until cancelled; retries after errors."""
        failures = 0
        while True:
            if failures:
                await asyncio.sleep(self._retry_seconds(failures))
            else:
                await self._wait()
            try:
                if self._trusts_others():
                    await self._trust()
                if self._needs_another():
                    await self.renew()
                # The new certificate may still be from the old issuer, or be due at once because this
                # machine's clock is ahead of the leader's: then another one is requested.
                failures = failures + 1 if self._needs_another() else 0
            except SwarmletError as error:
                failures += 1
                log.warning(
                    "certificate not renewed",
                    error=str(error),
                    not_after=str(self.identity.not_after),
                    may_repeat=True,
                )
                # Only after several attempts: a manager that is about to lead renews its own certificate.
                if self.is_expired and self._retry_seconds(failures) == RETRY_SECONDS_MAX:
                    log.error(
                        "the managers refuse this node's expired certificate",
                        remedy=certificate_remedy(self.identity, self.now()),
                        may_repeat=True,
                    )

    async def renew(self) -> None:
        """Gets a certificate from the leader, in the role that the cluster wants. Raises SwarmletErrors."""
        async with self._changing:
            key, csr = await asyncio.to_thread(new_key_and_csr)
            response = await self._send_request(csr)
            identity = Identity.from_pem(
                certificate_pem=response.certificate_pem,
                key_pem=key,
                root_pem=response.trusted_roots_pem or self.identity.root_pem,
            )
            await self._take(identity, response.manager_lock)
            self._due = identity.renew_at(self.rng)
        log.info(
            "certificate renewed", role=pb.NodeRole.Name(identity.role), not_after=str(identity.not_after)
        )

    async def _wait(self) -> None:
        """Returns when there is something to do, or it is time to look at the clock."""
        until_due = (self._due - self.now()).total_seconds()
        seconds = 0.0 if self._is_due() else min(POLL_SECONDS_MAX, until_due)
        try:
            async with asyncio.timeout(seconds):
                await self._reported.wait()
        except TimeoutError:
            return
        self._reported.clear()
        if self._has_other_issuer():
            await asyncio.sleep(self.rng.uniform(0, SPREAD_SECONDS))

    def _needs_another(self) -> bool:
        return self._is_due() or self._has_other_issuer()

    def _is_due(self) -> bool:
        now = self.now()
        # A leader may have signed its certificate while its clock was ahead: nobody accepts it until then.
        is_too_early = now < self.identity.not_before and self.own_authority() is not None
        return now >= self._due or is_too_early

    def _retry_seconds(self, failures: int) -> float:
        return min(RETRY_SECONDS_MAX, RETRY_SECONDS_MIN * 2.0 ** min(failures, 16))

    # ---- roots

    def _trusts_others(self) -> bool:
        return self.identity.root_pem != join_certificates(split_certificates(self._desired_roots))

    def _has_other_issuer(self) -> bool:
        return bool(self._desired_issuer) and self.identity.issuer_public_key != self._desired_issuer

    async def _trust(self) -> None:
        async with self._changing:
            try:
                identity = self.identity.with_roots(self._desired_roots)
            except InvalidArgument:
                # The node first needs a certificate that the new roots have signed: others would refuse its
                # present one.
                return
            await self._take(identity)
        log.info("trusted root certificates replaced", roots=len(split_certificates(identity.root_pem)))

    async def _take(self, identity: Identity, lock: pb.ManagerLock | None = None) -> None:
        await asyncio.to_thread(self.save, identity, lock)
        self.identity = identity
        self.changed()

    # ---- the leader

    async def _send_request(self, csr: bytes) -> pb.RenewCertificateResponse:
        authority = self.own_authority()
        if authority is not None:
            # A manager that was off until its certificate expired could not even connect to itself.
            identity = self.identity
            return await authority.renew(Peer(identity.node_id, identity.role, identity.cluster_id), csr)
        failure: SwarmletError = Unavailable("no manager is known")
        for address in self.managers():
            try:
                async with self.any_manager(address) as connection:
                    stub = ca_pb2_grpc.CertificatesStub(connection)
                    request = pb.RenewCertificateRequest(csr_pem=csr)
                    return await stub.Renew(request, timeout=CALL_TIMEOUT_SECONDS)
            except grpc.aio.AioRpcError as error:
                failure = from_code(error.code(), error.details() or "")
        raise failure
