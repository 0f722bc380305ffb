"""Keeps a certificate object for every name of a route, decides who signs it, and removes unused ones.

There is one key: a wildcard that comes or goes concerns any number of names.
"""

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta
from urllib.parse import urlsplit

from swarmlet.api import pb
from swarmlet.manager.reconcile import Edit, Key, ReconcilePlan, edit
from swarmlet.rules.routes.spec import wildcard_of
from swarmlet.store.certificates import certificate_for, coverage_of, forget_attempt
from swarmlet.store.routes import changes_routes, routed_hosts
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables
from swarmlet.store.watch import ObjectChange

KEEP_UNUSED = timedelta(days=30)
UNUSED_MAX = 500

_NOT_PUBLIC = (
    *(".test", ".internal", ".localhost", ".local", ".invalid", ".example", ".arpa", ".alt"),
    *(".lan", ".home", ".corp", ".intranet", ".private", ".localdomain"),
)
"""Reserved, or in private use and not in the DNS."""


def acme_settings(view: Tables, default_directory: str) -> pb.ACMEConfig:
    """Returns the swarm's ACME settings, with the default filled in.

    Without a directory there is no authority.
    """
    settings, cluster = pb.ACMEConfig(directory_url=default_directory), view.cluster()
    if cluster is not None:
        settings.MergeFrom(cluster.spec.acme)
    secrets = map(view.secrets.by_name, filter(None, (settings.dns_secret, settings.eab_secret)))
    settings.secret_versions[:] = [secret.version.index for secret in secrets if secret is not None]
    return settings


def source_for(name: str, settings: pb.ACMEConfig) -> pb.CertificateSource.ValueType:
    """Who signs a name unless a user has said otherwise. An authority of one's own may sign any."""
    is_public_authority = (urlsplit(settings.directory_url).hostname or "").endswith(".letsencrypt.org")
    is_public_name = "." in name and not name.endswith(_NOT_PUBLIC)
    if not settings.directory_url or (is_public_authority and not is_public_name):
        return pb.CERTIFICATE_SOURCE_SWARM
    return pb.CERTIFICATE_SOURCE_ACME


class CertificateLifecycle:
    name = "certificates"

    def __init__(self, default_directory: str) -> None:
        self._default_directory = default_directory

    def keys(self, change: ObjectChange) -> Iterable[Key]:
        match change.current:
            case pb.Service():
                is_relevant = changes_routes(change)
            case pb.Certificate():
                is_relevant = change.differs(lambda c: (coverage_of(c), bool(c.challenge_records)))
            case pb.Cluster():
                is_relevant = change.differs(lambda c: c.spec.acme.directory_url)
            case _:
                is_relevant = False
        return ["all"] if is_relevant else []

    def all_keys(self, view: Tables) -> Iterable[Key]:
        return ["all"]

    def plan(self, view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        plan = ReconcilePlan()
        plan.gradual = self._edits(view, now, plan)
        return plan

    def _edits(self, view: Tables, now: datetime, plan: ReconcilePlan) -> Iterator[Edit | None]:
        """Yields edits that create missing certificates, correct their sources, and remove unused ones."""
        settings = acme_settings(view, self._default_directory)
        used: set[str] = set()
        hosts = dict.fromkeys(routed_hosts(view))
        for host in hosts:
            certificate = certificate_for(view, host)
            if certificate is None:
                # The certificate of a wildcard comes first: it may spare the name its own.
                wildcard = wildcard_of(host)
                is_waiting = (
                    wildcard != host and wildcard in hosts and view.certificates.by_name(wildcard) is None
                )
                yield None if is_waiting else _create_automatic_certificate(host, source_for(host, settings))
                continue
            needed = [certificate]
            if certificate.spec.name != host and _is_not_renewed(certificate, now, plan):
                # The wildcard serves until the name has its own certificate.
                if (host_certificate := view.certificates.by_name(host)) is None:
                    yield _create_automatic_certificate(host, source_for(host, settings), certificate.id)
                else:
                    needed.append(host_certificate)
            for certificate in needed:
                source = source_for(certificate.spec.name, settings)
                used.add(certificate.id)
                is_outdated = certificate.spec.automatic and certificate.spec.source != source
                yield _set_source(certificate.id, source) if is_outdated else None
        unused = []
        for certificate in view.certificates:
            if (certificate.id in used) == certificate.HasField("unused_since"):
                yield _set_unused(certificate.id, None if certificate.id in used else now)
                plan.requeue_at(now)
            elif (
                certificate.spec.automatic
                and certificate.id not in used
                and not certificate.challenge_records
            ):
                unused.append(certificate)
        for number, certificate in enumerate(sorted(unused, key=lambda c: -c.unused_since.seconds)):
            kept_until = _kept_until(certificate)
            if number < UNUSED_MAX and now < kept_until:
                plan.requeue_at(kept_until)
            else:
                yield _remove_if_unchanged(certificate)


def _is_not_renewed(wildcard: pb.Certificate, now: datetime, plan: ReconcilePlan) -> bool:
    """Whether an automatic wildcard cannot be renewed, so that its names need their own certificates.

    Failed orders count only in the last sixth of its lifetime, for which this requeues the plan. Otherwise
    one failure would use up the authority's limit on new certificates.
    """
    if not wildcard.spec.automatic:
        return False
    if wildcard.unreachable or not wildcard.HasField("failure"):
        return bool(wildcard.unreachable)
    expiry = wildcard.issued.not_after.ToDatetime(UTC)
    deadline = expiry - (expiry - wildcard.issued.not_before.ToDatetime(UTC)) / 6
    if now < deadline:
        plan.requeue_at(deadline)
    return now >= deadline


def _kept_until(certificate: pb.Certificate) -> datetime:
    """Returns until when an unused certificate is kept.

    It stays while it would save a returning route an order, or holds the authority's backoff.
    """
    unused_since = certificate.unused_since.ToDatetime(UTC)
    useful_until = max(
        certificate.issued.not_after.ToDatetime(UTC),
        certificate.failure.retry_at.ToDatetime(UTC),
        unused_since + timedelta(hours=1 if certificate.HasField("order") else 0),
    )
    return min(useful_until, unused_since + KEEP_UNUSED)


@edit
def _create_automatic_certificate(
    tx: Transaction, host: str, source: pb.CertificateSource.ValueType, serving_id: str = ""
) -> None:
    """Creates the name's own certificate, unless another than that with `serving_id` serves it by now."""
    serving = certificate_for(tx.view, host) or pb.Certificate()
    if serving.id == serving_id and tx.view.certificates.by_name(host) is None:
        spec = pb.CertificateSpec(name=host, source=source, automatic=True)
        tx.create(pb.Certificate(id=tx.new_id(), spec=spec))


@edit
def _set_source(tx: Transaction, certificate_id: str, source: pb.CertificateSource.ValueType) -> None:
    """Changes who signs an automatic certificate.

    What was issued keeps serving until the new source has replaced it.
    """
    certificate = tx.get(pb.Certificate, certificate_id)
    if certificate is not None and certificate.spec.automatic:
        with tx.edit(certificate) as changed:
            changed.spec.source = source
            forget_attempt(changed)


@edit
def _set_unused(tx: Transaction, certificate_id: str, since: datetime | None) -> None:
    certificate = tx.get(pb.Certificate, certificate_id)
    if certificate is not None:
        with tx.edit(certificate) as changed:
            changed.ClearField("unreachable")
            changed.ClearField("unused_since")
            if since is not None:
                changed.unused_since.FromDatetime(since)


@edit
def _remove_if_unchanged(tx: Transaction, certificate: pb.Certificate) -> None:
    if tx.get(pb.Certificate, certificate.id) == certificate:
        tx.delete(pb.Certificate, certificate.id)
