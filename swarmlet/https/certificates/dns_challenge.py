"""Publishes the records of DNS challenges, and removes them when their orders are over.

A record is stored with its certificate from before it is created until the provider has deleted it.
So a new leader removes those of the leader before.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.https.certificates import backoff
from swarmlet.https.certificates.acme_secrets import dns_options
from swarmlet.https.certificates.outside import DnsProvider, NameServer, OrderError, ProviderError
from swarmlet.store.store import Store
from swarmlet.util.locks import Locks

PROPAGATION_SECONDS = 120
POLL_SECONDS = 2.0
SETTLE_SECONDS = (90, 1200)
"""The first and the longest wait once the leader sees a record; it doubles with each rejected order.

One address may stand for many servers, and the authority asks from several places. deSEC needs 80 s.
"""
REMOVAL_SECONDS = (5, 3600)
"""The first and the longest pause after a failed removal; it doubles in between."""
REMOVAL_ATTEMPTS_MAX = 32
"""About a day."""

type Edit = Callable[[pb.Certificate, Callable[[pb.Certificate], None]], Awaitable[None]]

log = structlog.get_logger(__name__)


def removal_at(certificate: pb.Certificate, settings: pb.ACMEConfig) -> float:
    """Returns when the certificate's next record is to be removed, in seconds since the epoch."""
    return min((record.retry_at.seconds for record in _obsolete(certificate, settings)), default=math.inf)


class DnsChallenges:
    def __init__(self, store: Store, provider: DnsProvider, edit: Edit, seconds: Callable[[], float]) -> None:
        self._store = store
        self._provider = provider
        self._edit = edit
        self._seconds = seconds
        self._locks = Locks()

    def lock(self, name: str, provider: str) -> asyncio.Lock:
        """Returns the lock of the name's challenge record.

        A wildcard and its base name share a record, and some providers keep only one value in it. DuckDNS has
        one value for all names of a customer's domain.
        """
        key = ".".join(name.split(".")[-3:]) if provider == "duckdns" else _challenge_record_name(name)
        return self._locks[key]

    async def publish(
        self, certificate: pb.Certificate, settings: pb.ACMEConfig, order_url: str, value: str
    ) -> None:
        """Creates the challenge's TXT record, and waits until the zone's own servers have it.

        Raises OrderError, and what `edit` raises.
        """
        record = pb.ChallengeRecord(
            name=_challenge_record_name(certificate.spec.name),
            value=value,
            order_url=order_url,
            provider=settings.dns_provider,
            secret=settings.dns_secret,
        )
        is_new = not any(_is_same(stored, record) for stored in certificate.challenge_records)
        options = self._options(record, settings)
        await self._edit(certificate, lambda changed: _store(changed, record))
        try:
            servers = await self._provider.create(record, options, settings.resolver)
        except ProviderError as error:
            if is_new and not error.is_sent:
                await self._edit(certificate, lambda changed: _remove_record(changed, record))
            raise
        problem = await self._await_servers(record, servers)
        if problem and not settings.skip_check:
            raise OrderError(f"DNS provider {record.provider} has accepted {record.name}, but {problem}")
        (first, longest), failure = SETTLE_SECONDS, certificate.failure
        rejections = failure.count if failure.check_result and backoff.applies(failure, settings) else 0
        await asyncio.sleep(min(first << min(rejections, 20), longest))

    async def remove_next(self, certificate: pb.Certificate, settings: pb.ACMEConfig) -> None:
        """Deletes the obsolete challenge record that is due first, or stores when to retry."""
        record = pb.ChallengeRecord()
        record.CopyFrom(min(_obsolete(certificate, settings), key=lambda obsolete: obsolete.retry_at.seconds))
        try:
            # Providers with one value delete whichever they have.
            async with self.lock(certificate.spec.name, record.provider):
                await self._provider.delete(record, self._options(record, settings), settings.resolver)
        except OrderError as error:
            first, longest = REMOVAL_SECONDS
            record.retry_at.seconds = math.ceil(self._seconds() + min(first << record.failures, longest))
            record.failures += 1
            is_final = record.failures >= REMOVAL_ATTEMPTS_MAX
            log.warning("DNS record not removed", name=record.name, error=str(error), is_final=is_final)
            if not is_final:
                await self._edit(certificate, lambda changed: _store(changed, record))
                return
        await self._edit(certificate, lambda changed: _remove_record(changed, record))

    async def _await_servers(self, record: pb.ChallengeRecord, servers: Sequence[NameServer]) -> str:
        """Waits until every name server that answers has the record. Returns the error of a timeout."""
        deadline = self._seconds() + PROPAGATION_SECONDS
        while True:
            answers = await asyncio.gather(*(self._provider.is_served(record, server) for server in servers))
            if True in answers and False not in answers:
                return ""
            if self._seconds() < deadline:
                await asyncio.sleep(POLL_SECONDS)
            elif False in answers:
                address = servers[answers.index(False)].address
                hint = "some providers take 20 minutes"
                return f"the zone's server {address} does not have it after {PROPAGATION_SECONDS} s; {hint}"
            else:
                return "no server of the zone answers the leader; to order anyway, use --acme-check off"

    def _options(self, record: pb.ChallengeRecord, settings: pb.ACMEConfig) -> dict[str, str]:
        """Reads the DNS provider's credentials for the record from their secret. Raises OrderError."""
        secret = settings.dns_secret if settings.dns_provider == record.provider else record.secret
        try:
            return dns_options(self._store.view, secret)
        except InvalidArgument as error:
            raise OrderError(str(error)) from None


def _challenge_record_name(name: str) -> str:
    return "_acme-challenge." + name.removeprefix("*.")


def _obsolete(certificate: pb.Certificate, settings: pb.ACMEConfig) -> list[pb.ChallengeRecord]:
    """The records that no order in progress needs."""
    needed = None if certificate.HasField("unused_since") else (certificate.order.url, settings.dns_provider)
    return [
        record for record in certificate.challenge_records if (record.order_url, record.provider) != needed
    ]


def _is_same(one: pb.ChallengeRecord, other: pb.ChallengeRecord) -> bool:
    """Whether two DNS challenge records have the same provider and value."""
    return (one.provider, one.value) == (other.provider, other.value)


def _store(certificate: pb.Certificate, record: pb.ChallengeRecord) -> None:
    """Adds the record to the certificate object, in place of an earlier version."""
    _remove_record(certificate, record)
    certificate.challenge_records.append(record)


def _remove_record(certificate: pb.Certificate, record: pb.ChallengeRecord) -> None:
    others = [other for other in certificate.challenge_records if not _is_same(other, record)]
    del certificate.challenge_records[:]
    certificate.challenge_records.extend(others)
