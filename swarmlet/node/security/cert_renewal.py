"""Renews this node's certificate before it expires, and when the cluster's root CA changes.

`SwarmNode` makes one renewer, runs it, and passes on what the leader says at the start of a session
and whenever it changes. Code that needs the identity asks the renewer for the present one; open
connections keep the one that they were made with.

With a certificate that is not valid, a node cannot make new connections. A manager then signs its own. Other
nodes ask over the session that they still have, or else with a proof at the port for joins.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING

import grpc
import structlog

from swarmlet.api import pb
from swarmlet.api.errors import (
    FailedPrecondition,
    InvalidArgument,
    PermissionDenied,
    SwarmletError,
    Unavailable,
    from_code,
)
from swarmlet.api.v1 import ca_pb2_grpc
from swarmlet.ca.identity import RENEW_LATEST, Identity, new_key_and_csr
from swarmlet.ca.root import MANAGER_NAME, join_certificates, split_certificates
from swarmlet.node.connection_warnings import certificate_remedy
from swarmlet.transport import bootstrap
from swarmlet.transport.authorization import Peer
from swarmlet.transport.grpc_credentials import channel
from swarmlet.transport.grpc_streams import raise_if_cancelled

if TYPE_CHECKING:
    from swarmlet.control.membership.certificates import CertificateAuthority

type SignOwn = Callable[[], Awaitable[Identity | None]]

CALL_TIMEOUT_SECONDS = 10.0
RETRY_SECONDS_MIN = 0.2
RETRY_SECONDS_MAX = 10.0
WAITING_SECONDS_MAX = 2.0
"""The longest backoff while an expired node waits for the managers to boot: they soon mark it Down."""
SPREAD_SECONDS = 0.5
"""The period over which nodes spread a request that all of them have to make."""
POLL_SECONDS_MAX = 10.0
"""The longest pause between looks at the wall clock, which may be set or stop while the machine sleeps."""

log = structlog.get_logger(__name__)


@dataclass(eq=False, kw_only=True)
class CertificateRenewer:
    """Holds the node's identity, and keeps its certificate and trusted roots up to date.

    Run it for as long as the node is in the swarm. `renew` may be called at the same time.
    """

    identity: Identity
    save: Callable[[Identity, pb.ManagerLock | None], None]
    """Makes an identity durable."""
    managers: Callable[[], Sequence[str]]
    """Addresses to ask."""
    own_authority: Callable[[], CertificateAuthority | None]
    """The CA on this node while it leads, which signs without a connection; otherwise None."""
    own_signer: Callable[[], SignOwn | None] = lambda: None
    """On a manager: signs a certificate without a leader, or returns None if it lacks the CA's key."""
    session_channel: Callable[[], grpc.aio.Channel | None] = lambda: None
    changed: Callable[[], None]
    """Called after every change of the identity."""
    now: Callable[[], datetime]
    rng: random.Random
    refusal: str = field(init=False, default="")
    """Why the leader has last refused to renew the present certificate; empty if it has not."""
    _desired_issuer: bytes = field(init=False, default=b"")
    _wake: asyncio.Event = field(init=False, default_factory=asyncio.Event)
    _changing: asyncio.Lock = field(init=False, default_factory=asyncio.Lock)

    def __post_init__(self) -> None:
        self._due = self.identity.renew_at(self.rng)
        self._desired_roots = self.identity.root_pem

    @property
    def is_expired(self) -> bool:
        """Whether the certificate has expired, so that other nodes refuse this one."""
        return self.now() > self.identity.not_after

    def any_manager(self, address: str) -> grpc.aio.Channel:
        """Opens a mutual-TLS channel to `address` that accepts any manager's certificate."""
        return channel(address, self.identity, target=MANAGER_NAME)

    def follow(self, info: pb.SessionInfo) -> None:
        """Records the leader's list of trusted roots, and the key that should have signed the certificate."""
        if not info.trusted_roots_pem:
            return
        self._desired_roots = info.trusted_roots_pem
        self._desired_issuer = info.issuer_public_key
        if self._has_outdated_roots() or self._has_other_issuer():
            self._wake.set()

    async def run(self) -> None:
        """Updates the roots and renews the certificate when needed, until cancelled. Backs off on errors."""
        failures, pause_max = 0, RETRY_SECONDS_MAX
        while True:
            if failures:
                await asyncio.sleep(min(pause_max, RETRY_SECONDS_MIN * 2.0 ** min(failures, 16)))
            else:
                await self._wait()
            pause_max = RETRY_SECONDS_MAX
            try:
                if self._has_outdated_roots():
                    await self._update_roots()
                if self._needs_renewal():
                    await self.renew()
                # The new certificate may still be from the old issuer, or be due at once because this
                # machine's clock is ahead of the leader's: then another one is requested.
                failures = failures + 1 if self._needs_renewal() else 0
            except SwarmletError as error:
                failures += 1
                self._report_failure(error)
                if self.is_expired and isinstance(error, Unavailable):
                    pause_max = WAITING_SECONDS_MAX

    def renew_soon(self) -> None:
        """Makes the renewal due, so that `run` retries until it succeeds."""
        self._due = self.now()
        self._wake.set()

    async def renew(self) -> None:
        """Gets a certificate, in the role that the cluster wants. Raises SwarmletErrors."""
        async with self._changing:
            if self.own_authority() is not None or self.identity.is_valid(self.now()):
                await self._renew_by(self._send_request)
            else:
                await self._replace_invalid()

    async def rejoin(self, address: str, token: str) -> Sequence[str]:
        """Renews the certificate with a join token; returns the managers' addresses. Raises."""
        async with self._changing:
            return await self._renew_by_proof(address, token)

    async def sign_if_invalid(self, sign: SignOwn) -> None:
        """Replaces an invalid certificate with one from `sign`, before a manager starts.

        If this fails, `run` tries again and reports why.
        """
        async with self._changing:
            with suppress(SwarmletError):
                if not self.identity.is_valid(self.now()) and (identity := await sign()):
                    await self._adopt_renewed(identity)

    def _report_failure(self, error: SwarmletError) -> None:
        not_after = str(self.identity.not_after)
        log.warning("certificate not renewed", error=str(error), not_after=not_after, may_repeat=True)
        if self.is_expired and isinstance(error, PermissionDenied):
            self.refusal = error.message
            log.error(
                "the managers refuse this node's expired certificate",
                remedy=certificate_remedy(self.identity, self.now(), self.refusal),
                may_repeat=True,
            )

    async def _wait(self) -> None:
        """Sleeps until renewal is due, the roots or the issuer change, or POLL_SECONDS_MAX have passed."""
        until_due = (self._due - self.now()).total_seconds()
        seconds = 0.0 if self._is_due() else min(POLL_SECONDS_MAX, until_due)
        try:
            async with asyncio.timeout(seconds):
                await self._wake.wait()
        except TimeoutError:
            return
        self._wake.clear()
        if self._has_other_issuer():
            await asyncio.sleep(self.rng.uniform(0, SPREAD_SECONDS))

    def _needs_renewal(self) -> bool:
        return self._is_due() or self._has_other_issuer()

    def _is_due(self) -> bool:
        now = self.now()
        # A signer whose clock was ahead must not put the renewal off.
        self._due = min(self._due, now + self.identity.lifetime * RENEW_LATEST)
        # Before the root begins, no certificate would help.
        is_too_early = self.identity.issuer_not_before <= now < self.identity.not_before
        return now >= self._due or is_too_early

    def _has_outdated_roots(self) -> bool:
        return self.identity.root_pem != join_certificates(split_certificates(self._desired_roots))

    def _has_other_issuer(self) -> bool:
        """Whether the node's certificate was signed by another key than the leader's current issuer."""
        return bool(self._desired_issuer) and self.identity.issuer_public_key != self._desired_issuer

    async def _update_roots(self) -> None:
        """Replaces the trusted roots with the leader's, unless they would reject the current certificate."""
        async with self._changing:
            try:
                identity = self.identity.with_roots(self._desired_roots)
            except InvalidArgument:
                # The node first needs a certificate that the new roots have signed: others would refuse its
                # present one.
                return
            await self._adopt(identity)
        log.info("trusted root certificates replaced", roots=len(split_certificates(identity.root_pem)))

    async def _adopt(self, identity: Identity, lock: pb.ManagerLock | None = None) -> None:
        """Saves the identity, makes it the current one, and calls `changed`."""
        await asyncio.to_thread(self.save, identity, lock)
        self.identity = identity
        self.changed()

    async def _replace_invalid(self) -> None:
        """Renews an invalid certificate: by signing it locally, over the open session, or with a proof."""
        if (sign := self.own_signer()) and (identity := await sign()):
            await self._adopt_renewed(identity)
            return
        if (connection := self.session_channel()) is not None:
            with suppress(SwarmletError):
                await self._renew_by(partial(_call_renew, connection))
                return
        failure: SwarmletError = Unavailable("no manager is known")
        for address in self.managers():
            try:
                await self._renew_by_proof(address)
                return
            except PermissionDenied:
                # The leader's answer, whichever manager has passed it on.
                raise
            except SwarmletError as error:
                failure = error
        raise failure

    async def _renew_by_proof(self, address: str, token: str = "") -> Sequence[str]:
        """Renews at a manager's join port, with a proof of the old key. Returns the managers' addresses."""
        identity, response = await bootstrap.renew(address, self.identity, token)
        await self._adopt_renewed(identity)
        return response.manager_addresses

    async def _renew_by(self, send: Callable[[bytes], Awaitable[pb.RenewCertificateResponse]]) -> None:
        """Generates a key, has `send` get its CSR signed, and adopts the new identity."""
        key, csr = await asyncio.to_thread(new_key_and_csr)
        response = await send(csr)
        identity = Identity.from_pem(
            certificate_pem=response.certificate_pem,
            key_pem=key,
            root_pem=response.trusted_roots_pem or self.identity.root_pem,
        )
        await self._adopt_renewed(identity, response.manager_lock)

    async def _adopt_renewed(self, identity: Identity, lock: pb.ManagerLock | None = None) -> None:
        """Adopts a renewed identity, and schedules the next renewal.

        Raises FailedPrecondition if the new certificate has expired and the current one has not.
        """
        if self.now() > identity.not_after and not self.is_expired:
            raise FailedPrecondition(
                f"the new certificate has expired already: the leader's clock shows {identity.signed_at}"
            )
        await self._adopt(identity, lock)
        self._due, self.refusal = identity.renew_at(self.rng), ""
        log.info(
            "certificate renewed", role=pb.NodeRole.Name(identity.role), not_after=str(identity.not_after)
        )

    async def _send_request(self, csr: bytes) -> pb.RenewCertificateResponse:
        """Has the CSR signed by the local CA if this node leads, or else by the first manager that can."""
        authority = self.own_authority()
        if authority is not None:
            identity = self.identity
            return await authority.renew(Peer(identity.node_id, identity.role, identity.cluster_id), csr)
        failure: SwarmletError = Unavailable("no manager is known")
        for address in self.managers():
            try:
                async with self.any_manager(address) as connection:
                    return await _call_renew(connection, csr)
            except SwarmletError as error:
                failure = error
        raise failure


async def _call_renew(connection: grpc.aio.Channel, csr: bytes) -> pb.RenewCertificateResponse:
    request = pb.RenewCertificateRequest(csr_pem=csr)
    try:
        return await ca_pb2_grpc.CertificatesStub(connection).Renew(request, timeout=CALL_TIMEOUT_SECONDS)
    except grpc.aio.AioRpcError as error:
        raise from_code(error.code(), error.details() or "") from error
    except grpc.aio.UsageError, asyncio.CancelledError:
        # A session closes its channel when it ends.
        raise_if_cancelled()
        raise Unavailable("the connection to the manager was closed") from None
