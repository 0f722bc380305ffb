"""Gets and renews the certificates that `lifecycle` has asked for: from the authority, or the swarm's root.

An order's key is stored before the authority hears of it, its URL before the challenge, and every failure
with the time of the next attempt. So a new leader resumes orders, and keeps to the backoff.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from datetime import datetime
from functools import lru_cache
from typing import Any

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument, SwarmletError
from swarmlet.ca.identity import new_key_and_csr
from swarmlet.ca.root import RootCA, root_digest
from swarmlet.https.certificates import backoff
from swarmlet.https.certificates.acme_secrets import binding_key
from swarmlet.https.certificates.dns_challenge import DnsChallenges, removal_at
from swarmlet.https.certificates.dns_provider import LexiconProvider
from swarmlet.https.certificates.key_pairs import parse_certificate, sign_with_root
from swarmlet.https.certificates.lifecycle import CertificateLifecycle, acme_settings, source_for
from swarmlet.https.certificates.name_check import check_name
from swarmlet.https.certificates.outside import (
    DnsChallengeRejected,
    NameCheck,
    OrderError,
    OrderLost,
    OrderRejected,
    Outside,
    RateLimited,
    Session,
)
from swarmlet.manager.reconcile import ReconcileLoop
from swarmlet.store.authors import acting_as, controller
from swarmlet.store.certificates import forget_attempt
from swarmlet.store.schedules import are_paused
from swarmlet.store.store import Store, Transaction

ATTEMPTS_MAX = 32
"""The limit of concurrent attempts for each source. Most of them only check a name."""
ORDERS_MAX = 4
CHECK_SECONDS = (1.0, 30.0)
"""The shortest and the longest pause between two checks of a name."""
DOUBT_SECONDS = 30.0
"""How long a name that may reach the swarm gets to prove it, for example while the routers start."""
ORDER_SECONDS = 180.0
"""After that, an order that makes no progress gives way to others, and is resumed later."""
RENEWAL_INFO_SECONDS = (3600.0, 86400.0)
NO_PROVIDER = 'a wildcard needs the DNS challenge: set a provider with "swarmlet swarm update --acme-dns"'
_OVER_DNS = "over DNS, "
"""Begins the stored failure of a DNS challenge that was rejected. By that, any leader tries HTTP next."""
_SCAN_GAP_SECONDS = 0.1
_SLEEP_SECONDS_MAX = 600.0
"""The wall clock may be set meanwhile."""

log = structlog.get_logger(__name__)

# One more than the orders, for the swarm's root while the authority is silent.
_threads = ThreadPoolExecutor(ORDERS_MAX + 1, "certificates")
_root_digest = lru_cache(maxsize=2)(root_digest)


def default_dependencies(default_directory: str) -> Outside:
    """Returns the real ACME client, name check, thread pool and DNS provider for the issuer."""

    def connect(settings: pb.ACMEConfig, account_key_pem: bytes, binding_key: str) -> Session:
        # In a thread, and only on leaders that order.
        from swarmlet.https.certificates.acme_client import AcmeSession

        return AcmeSession(settings, account_key_pem, binding_key)

    async def in_thread[T](work: Callable[..., T], /, *arguments: Any) -> T:
        return await asyncio.get_running_loop().run_in_executor(_threads, work, *arguments)

    return Outside(default_directory, connect, check_name, in_thread, LexiconProvider())


async def keep_certificates(store: Store, outside: Outside, now: Callable[[], datetime]) -> None:
    """Creates, issues and renews the certificates of all routes. Runs on the leader until cancelled."""
    async with asyncio.TaskGroup() as group:
        group.create_task(
            ReconcileLoop(store, CertificateLifecycle(outside.default_directory), now=now).run()
        )
        with acting_as(controller("certificates")):
            group.create_task(_Issuer(store, outside, now).run())


class _Superseded(Exception):
    """The certificate was removed, or has another source now."""


@dataclass
class _Schedule:
    """The timing of one certificate's attempts. Kept only in this leader's memory."""

    renewal_info_at: float
    not_before: float = 0
    unreachable_since: float | None = None
    check: NameCheck | None = None
    """The name check that led to the present order."""
    due_at: float = 0
    due_for: tuple[int, ...] | None = None
    """The versions of the certificate, cluster and secrets that `due_at` is for. Keeps scans short."""


class _Issuer:
    def __init__(self, store: Store, outside: Outside, now: Callable[[], datetime]) -> None:
        self._store = store
        self._outside = outside
        self._now = now
        self._schedules: dict[str, _Schedule] = {}
        self._running: dict[str, pb.CertificateSource.ValueType] = {}
        self._orders = asyncio.Semaphore(ORDERS_MAX)
        self._connecting = asyncio.Lock()
        self._wake = asyncio.Event()
        self._dns = DnsChallenges(store, outside.dns_provider, self._edit, self._now_seconds)

    async def run(self) -> None:
        """Starts an attempt for each certificate when it is due, until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch())
            while True:
                self._wake.clear()
                seconds = self._begin_attempts(group) - self._now_seconds()
                with suppress(TimeoutError):
                    async with asyncio.timeout(min(seconds, _SLEEP_SECONDS_MAX)):
                        await self._wake.wait()
                await asyncio.sleep(_SCAN_GAP_SECONDS)

    async def _watch(self) -> None:
        """Wakes the main loop whenever a certificate, a secret or the cluster changes."""
        kinds = (pb.Certificate, pb.Cluster, pb.Secret)
        with self._store.watching(lambda change: isinstance(change.current, kinds)) as watcher:
            while True:
                self._wake.set()
                await watcher.changed()

    def _begin_attempts(self, group: asyncio.TaskGroup) -> float:
        """Starts the attempts that are due, up to ATTEMPTS_MAX per source. Returns when the next is due."""
        now, settings = self._now_seconds(), self._settings()
        cluster, previous_schedules = self._store.view.cluster() or pb.Cluster(), self._schedules
        self._schedules, waiting = {}, []
        for certificate in self._store.view.certificates:
            certificate_id = certificate.id
            versions = (certificate.version.index, cluster.version.index, *settings.secret_versions)
            schedule = self._schedules[certificate_id] = previous_schedules.get(certificate_id) or _Schedule(
                now + RENEWAL_INFO_SECONDS[0]
            )
            if schedule.due_for != versions:
                due_at = min(
                    self._due_at(certificate, settings, now), self._removal_at(certificate, settings)
                )
                schedule.due_at, schedule.due_for = due_at, versions
            if certificate_id not in self._running:
                waiting.append((schedule.due_at, certificate_id, certificate.spec.source))
        running = Counter(self._running.values())
        for due_at, certificate_id, source in sorted(waiting):
            if due_at > now:
                return due_at
            if running[source] < ATTEMPTS_MAX:
                running[source] += 1
                self._running[certificate_id] = source
                group.create_task(self._attempt(certificate_id, self._schedules[certificate_id]))
        return math.inf

    def _due_at(self, certificate: pb.Certificate, settings: pb.ACMEConfig, now: float) -> float:
        """Returns when the certificate's next attempt is due; infinity if the swarm does not issue it now."""
        spec, schedule = certificate.spec, self._schedules[certificate.id]
        if spec.source == pb.CERTIFICATE_SOURCE_USER:
            return math.inf
        if spec.source == pb.CERTIFICATE_SOURCE_ACME and are_paused(self._store.view):
            return math.inf
        if spec.automatic and (
            certificate.HasField("unused_since") or spec.source != source_for(spec.name, settings)
        ):
            return math.inf
        due_at = self._renewal_at(certificate, settings)
        if due_at > now and _has_attempt(certificate):
            return schedule.not_before
        if spec.source == pb.CERTIFICATE_SOURCE_ACME:
            due_at = min(due_at, schedule.renewal_info_at)
        return max(due_at, schedule.not_before, backoff.idle_until(certificate.failure, settings))

    def _removal_at(self, certificate: pb.Certificate, settings: pb.ACMEConfig) -> float:
        """Returns when the certificate's next obsolete DNS record is to be deleted; infinity if none is."""
        if not certificate.challenge_records or are_paused(self._store.view):
            return math.inf
        return max(removal_at(certificate, settings), self._schedules[certificate.id].not_before)

    def _renewal_at(self, certificate: pb.Certificate, settings: pb.ACMEConfig) -> float:
        """Returns when to renew the certificate; 0 if its present signer has not issued it."""
        is_acme = certificate.spec.source == pb.CERTIFICATE_SOURCE_ACME
        signer = settings.directory_url if is_acme else _root_digest(self._cluster().root_ca.certificate_pem)
        return certificate.renew_at.seconds if certificate.issued.signer == signer else 0

    async def _attempt(self, certificate_id: str, schedule: _Schedule) -> None:
        """Deletes an obsolete DNS record or advances the certificate, whichever is due. Logs errors."""
        try:
            certificate, settings = self._store.view.certificates.get(certificate_id), self._settings()
            now = self._now_seconds()
            if certificate is not None and self._removal_at(certificate, settings) <= now:
                await self._dns.remove_next(certificate, settings)
            elif certificate is not None and self._due_at(certificate, settings, now) <= now:
                await self._issue_or_renew(certificate, settings, schedule)
        except _Superseded:
            pass
        except SwarmletError as error:
            log.warning("certificate not stored", certificate=certificate_id, error=str(error))
            schedule.not_before = self._now_seconds() + CHECK_SECONDS[0]
        except Exception:
            # A defect here must not interrupt the orders of other certificates.
            log.exception("certificate not issued", certificate=certificate_id)
            schedule.not_before = self._now_seconds() + backoff.UNAVAILABLE_SECONDS[1]
        finally:
            del self._running[certificate_id]
            schedule.due_for = None
            self._wake.set()

    async def _issue_or_renew(
        self, certificate: pb.Certificate, settings: pb.ACMEConfig, schedule: _Schedule
    ) -> None:
        """Signs or orders the certificate, or queries its renewal time. Stores any OrderError."""
        is_ordered = certificate.order.url and certificate.order.directory_url == settings.directory_url
        is_current = self._renewal_at(certificate, settings) > self._now_seconds()
        try:
            if is_current and _has_attempt(certificate):
                # A change of the settings was taken back.
                await self._edit(certificate, forget_attempt)
            elif certificate.spec.source == pb.CERTIFICATE_SOURCE_SWARM:
                await self._sign(certificate)
            elif is_current:
                await self._follow_renewal_info(certificate, settings, schedule)
            elif is_ordered or await self._may_order(certificate, settings, schedule):
                await self._order(certificate, settings)
        except OrderError as error:
            await self._store_failure(certificate, settings, error, schedule.check)

    async def _sign(self, certificate: pb.Certificate) -> None:
        """Issues the certificate with the swarm's root CA, and stores it."""
        stored = self._cluster().root_ca
        root = RootCA(stored.certificate_pem, stored.private_key_pem)
        try:
            issued = await self._outside.in_thread(sign_with_root, root, certificate.spec.name, self._now())
        except InvalidArgument as error:
            raise OrderRejected(str(error)) from error
        await self._store_issued(certificate, issued)

    async def _may_order(
        self, certificate: pb.Certificate, settings: pb.ACMEConfig, schedule: _Schedule
    ) -> bool:
        """Whether to order now. If the name fails its check, stores why and schedules the next check."""
        if settings.dns_provider:
            await self._edit(certificate, lambda changed: changed.ClearField("unreachable"))
            schedule.check = schedule.unreachable_since = None
            return True
        check = await self._check(certificate.spec.name, settings)
        now = self._now_seconds()
        if not check.problem or schedule.unreachable_since is None:
            schedule.unreachable_since = now if check.problem else None
        waited = now - (schedule.unreachable_since or now)
        is_promising = not check.problem or (check.may_work and waited >= DOUBT_SECONDS)
        # Behind NAT every renewal begins with doubt, which needs nobody's attention.
        problem = "" if is_promising or (check.may_work and certificate.HasField("issued")) else check.problem

        def store_problem(changed: pb.Certificate) -> None:
            changed.unreachable = problem
            changed.lacks_dns = check.lacks_dns

        await self._edit(certificate, store_problem)
        if is_promising and backoff.may_order(certificate.failure, settings, check, now):
            schedule.check = check
            return True
        schedule.not_before = now + min(max(CHECK_SECONDS[0], waited / 10), CHECK_SECONDS[1])
        return False

    async def _check(self, name: str, settings: pb.ACMEConfig) -> NameCheck:
        """Whether the name can pass the HTTP challenge."""
        if name.startswith("*."):
            return NameCheck(NO_PROVIDER, lacks_dns=True)
        thumbprint = (await self._account()).thumbprint
        if settings.skip_check:
            return NameCheck()
        nodes = [n.status.addr for n in self._store.view.nodes if n.status.state == pb.NODE_STATE_READY]
        return await self._outside.check_name(name, thumbprint, settings.resolver, nodes)

    async def _order(self, certificate: pb.Certificate, settings: pb.ACMEConfig) -> None:
        """Orders the certificate.

        With a DNS provider, a name falls back to the HTTP challenge if it gets no record, and once
        after each DNS challenge that was rejected.
        """
        name = certificate.spec.name
        async with self._orders:
            session = await self._connect(settings)
            order = await self._place(session, certificate, settings)
            value = settings.dns_provider and await self._outside.in_thread(session.dns_value, order.url)
            if not value:
                await self._complete(session, certificate, order, by_dns=False)
                return
        # A slow provider must not hold up the orders that do not need it.
        async with self._dns.lock(name, settings.dns_provider):
            dns_error, before = "", certificate.failure
            was_rejected = backoff.applies(before, settings) and backoff.was_over_dns(before)
            try:
                if was_rejected and await self._may_pass_http(name, settings):
                    dns_error = before.message.removeprefix(_OVER_DNS)
                else:
                    await self._dns.publish(certificate, settings, order.url, value)
            except OrderError as error:
                dns_error = str(error)
                if not await self._may_pass_http(name, settings):
                    raise
                log.info("trying the HTTP challenge", name=name, error=str(error))
            try:
                async with self._orders:
                    await self._complete(session, certificate, order, by_dns=not dns_error)
            except OrderRejected as error:
                if not dns_error:
                    raise DnsChallengeRejected(f"{_OVER_DNS}{error}") from error
                raise OrderRejected(f"{dns_error}; and over HTTP, {error}") from error

    async def _may_pass_http(self, name: str, settings: pb.ACMEConfig) -> bool:
        check = await self._check(name, settings)
        return not check.problem or check.may_work

    async def _place(
        self, session: Session, certificate: pb.Certificate, settings: pb.ACMEConfig
    ) -> pb.CertificateOrder:
        """Places or resumes the certificate's order at the authority, stores it, and returns it."""
        in_thread, name, order = self._outside.in_thread, certificate.spec.name, deepcopy(certificate.order)
        if order.directory_url != settings.directory_url:
            order = pb.CertificateOrder(directory_url=settings.directory_url, key_pem=new_key_and_csr()[0])
            await self._edit(certificate, lambda changed: changed.order.CopyFrom(order))
        elif not order.url:
            # The leader before may have died before it could store the answer.
            order.url = await in_thread(session.find_order, name)
        order.url = order.url or await in_thread(session.new_order, name, order.key_pem)
        await self._edit(certificate, lambda changed: changed.order.CopyFrom(order))
        return order

    async def _complete(
        self, session: Session, certificate: pb.Certificate, order: pb.CertificateOrder, *, by_dns: bool
    ) -> None:
        """Polls the order until the authority has issued the certificate, then validates and stores it."""
        in_thread, name, began_at = self._outside.in_thread, certificate.spec.name, self._now_seconds()
        step = (order.url, name, order.key_pem, by_dns)
        while not (progress := await in_thread(session.advance, *step)).chain_pem:
            waited = self._now_seconds() - began_at
            if progress.wait_seconds > ORDER_SECONDS:
                message = "the authority needs more time for the order"
                raise RateLimited(message, seconds=progress.wait_seconds, affects_all_names=False)
            if waited > ORDER_SECONDS:
                raise OrderError("the authority has not completed the order yet")
            await asyncio.sleep(max(progress.wait_seconds, waited / 5))
        try:
            issued, _ = await in_thread(
                parse_certificate, progress.chain_pem + b"\n" + order.key_pem, self._now()
            )
        except InvalidArgument as error:
            # Not another order: if the fault is this leader's clock, each would be wasted.
            raise OrderError(f"the authority's certificate cannot be used: {error}") from error
        if name not in issued.names:
            raise OrderRejected(f"the authority's certificate is for {issued.names[0]}")
        issued.signer = order.directory_url
        await self._store_issued(certificate, issued)

    async def _follow_renewal_info(
        self, certificate: pb.Certificate, settings: pb.ACMEConfig, schedule: _Schedule
    ) -> None:
        """Renews earlier if the authority asks for it (RFC 9773), as it does before it revokes."""
        now, (shortest, longest) = self._now_seconds(), RENEWAL_INFO_SECONDS
        schedule.renewal_info_at = now + shortest
        try:
            async with self._orders:
                session = await self._connect(settings)
                chain_pem = certificate.issued.chain_pem.encode()
                renew_at, again_at = await self._outside.in_thread(session.renewal_time, chain_pem)
        except OrderError as error:
            log.info("no renewal information", name=certificate.spec.name, error=str(error))
            return
        schedule.renewal_info_at = min(max(again_at, now + shortest), now + longest)
        if renew_at is not None and renew_at < min(schedule.renewal_info_at, certificate.renew_at.seconds):
            await self._edit(certificate, lambda changed: changed.renew_at.FromSeconds(int(renew_at)))

    async def _connect(self, settings: pb.ACMEConfig) -> Session:
        """Opens an ACME session. Raises OrderError, and RateLimited during the account's backoff."""
        # One at a time: a key that is registered twice at once may get two accounts.
        async with self._connecting:
            account = await self._account()
            seconds = account.backoff_until.seconds - self._now_seconds()
            if seconds > 0 and account.backoff_directory_url == settings.directory_url:
                raise RateLimited(account.backoff_reason, seconds=seconds, affects_all_names=False)
            try:
                key = settings.eab_secret and binding_key(self._store.view, settings.eab_secret)
                return await self._outside.in_thread(self._outside.connect, settings, account.key_pem, key)
            except InvalidArgument as error:
                raise OrderError(str(error)) from None
            except RateLimited as error:
                await self._store_authority_backoff(settings, error)
                raise

    async def _account(self) -> pb.ACMEAccount:
        """Returns the cluster's ACME account, and creates and stores its key on first use."""
        if not self._cluster().HasField("acme_account"):
            account = await self._outside.in_thread(_new_account)

            def create(transaction: Transaction) -> None:
                if not self._cluster().HasField("acme_account"):
                    with transaction.edit(self._cluster()) as changed:
                        changed.acme_account.CopyFrom(account)

            await self._store.update(create)
        return self._cluster().acme_account

    async def _store_issued(self, certificate: pb.Certificate, issued: pb.IssuedCertificate) -> None:
        not_before, not_after, now = (
            issued.not_before.seconds,
            issued.not_after.seconds,
            int(self._now_seconds()),
        )
        renew_at = not_after - (not_after - not_before) // 3

        def change(changed: pb.Certificate) -> None:
            changed.issued.CopyFrom(issued)
            # One that is due from the start must not be renewed again and again.
            changed.renew_at.FromSeconds(
                renew_at if renew_at > now else max((now + not_after) // 2, now + 60)
            )
            forget_attempt(changed)

        await self._edit(certificate, change)
        log.info("certificate issued", name=certificate.spec.name, issuer=issued.issuer)

    async def _store_failure(
        self, certificate: pb.Certificate, settings: pb.ACMEConfig, error: OrderError, check: NameCheck | None
    ) -> None:
        failure = backoff.failure_after(error, certificate.failure, settings, check, self._now_seconds())

        def change(changed: pb.Certificate) -> None:
            changed.failure.CopyFrom(failure)
            if isinstance(error, OrderLost | OrderRejected):
                changed.ClearField("order")

        log.warning("certificate not issued", name=certificate.spec.name, error=failure.message)
        if isinstance(error, RateLimited):
            await self._store_authority_backoff(settings, error)
        await self._edit(certificate, change)

    async def _store_authority_backoff(self, settings: pb.ACMEConfig, error: RateLimited) -> None:
        if not error.affects_all_names:
            return
        failure = backoff.failure_after(error, pb.CertificateFailure(), settings, None, self._now_seconds())

        def change(transaction: Transaction) -> None:
            with transaction.edit(self._cluster()) as changed:
                changed.acme_account.backoff_directory_url = settings.directory_url
                changed.acme_account.backoff_until.CopyFrom(failure.retry_at)
                changed.acme_account.backoff_reason = failure.message

        await self._store.update(change)

    async def _edit(self, certificate: pb.Certificate, change: Callable[[pb.Certificate], None]) -> None:
        """Applies `change` to the stored certificate. Raises _Superseded, and what the store raises."""

        def update(transaction: Transaction) -> None:
            current = transaction.get(pb.Certificate, certificate.id)
            if current is None or current.spec != certificate.spec:
                raise _Superseded
            changed = deepcopy(current)
            change(changed)
            if changed != current:
                transaction.update(changed)

        await self._store.update(update)

    def _cluster(self) -> pb.Cluster:
        cluster = self._store.view.cluster()
        assert cluster is not None, "there are no certificates without it"
        return cluster

    def _settings(self) -> pb.ACMEConfig:
        return acme_settings(self._store.view, self._outside.default_directory)

    def _now_seconds(self) -> float:
        return self._now().timestamp()


def _has_attempt(certificate: pb.Certificate) -> bool:
    """Whether the certificate records an order, a failure or an unreachable name."""
    return certificate.HasField("order") or certificate.HasField("failure") or bool(certificate.unreachable)


def _new_account() -> pb.ACMEAccount:
    # From the package, whose import other threads wait for. With `from josepy.jwk import ...` they run
    # into its import cycles, which leaves it broken until the daemon restarts.
    from josepy import b64, jwk

    key_pem, _ = new_key_and_csr()
    thumbprint = b64.b64encode(jwk.JWK.load(key_pem).thumbprint())
    return pb.ACMEAccount(key_pem=key_pem, thumbprint=thumbprint.decode())
