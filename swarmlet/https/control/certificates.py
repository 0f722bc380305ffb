"""Certificates of routes as users list, add, renew and remove them. The leader makes the automatic ones."""

import asyncio
from datetime import UTC

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, NotFound
from swarmlet.control.base import ControlBase
from swarmlet.https.certificates.key_pairs import check_signable, parse_certificate
from swarmlet.rules.routes.spec import wildcard_of
from swarmlet.store.certificates import certificate_for, forget_attempt
from swarmlet.store.routes import routed_hosts
from swarmlet.store.schedules import check_not_paused
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables

ADDED_MAX = 500


class RouteCertificates(ControlBase):
    async def list_certificates(self, request: pb.ListCertificatesRequest) -> pb.ListCertificatesResponse:
        response = pb.ListCertificatesResponse()
        await self._add_all(response.certificates, list(self.store.view.certificates))
        return response

    async def add_certificate(self, request: pb.AddCertificateRequest) -> pb.AddCertificateResponse:
        """Stores a user's certificate, or one that the swarm's root signs.

        Raises InvalidArgument, or FailedPrecondition.
        """
        issued, warnings = None, list[str]()
        if request.sign_name:
            check_signable(request.sign_name)
            spec = pb.CertificateSpec(name=request.sign_name, source=pb.CERTIFICATE_SOURCE_SWARM)
        else:
            issued, warnings = await asyncio.to_thread(parse_certificate, request.pem, self.now())
            spec = pb.CertificateSpec(name=issued.names[0], source=pb.CERTIFICATE_SOURCE_USER)

        def add(transaction: Transaction) -> None:
            view = transaction.view
            current = view.certificates.by_name(spec.name)
            is_new = current is None or current.spec.automatic
            if is_new and sum(not stored.spec.automatic for stored in view.certificates) >= ADDED_MAX:
                raise InvalidArgument(
                    f"{ADDED_MAX} certificates have been added: remove those that are unused"
                )
            if current is None:
                transaction.create(pb.Certificate(id=transaction.new_id(), spec=spec, issued=issued))
                return
            _check_covers_routes(view, current, issued.names[:] if issued else [spec.name])
            with transaction.edit(current) as changed:
                changed.spec.CopyFrom(spec)
                forget_attempt(changed)
                if issued is not None:
                    changed.issued.CopyFrom(issued)
                    changed.ClearField("renew_at")

        index = await self._commit(request.operation_id, add)
        added = self._shown(_named(self.store.view, spec.name))
        return pb.AddCertificateResponse(certificate=added, index=index, warnings=warnings)

    async def renew_certificate(
        self, request: pb.RenewRouteCertificateRequest
    ) -> pb.RenewRouteCertificateResponse:
        """Schedules a certificate for immediate renewal by the leader."""

        def renew(transaction: Transaction) -> None:
            current = _named(transaction.view, request.name)
            retry_at = current.failure.retry_at.ToDatetime(UTC)
            if current.spec.source == pb.CERTIFICATE_SOURCE_USER:
                raise FailedPrecondition(
                    f'{request.name} is your own certificate: replace it with "swarmlet certificate add"'
                )
            if current.spec.automatic and current.HasField("unused_since"):
                raise FailedPrecondition(f"certificate {request.name} serves no route")
            if current.spec.source == pb.CERTIFICATE_SOURCE_ACME:
                check_not_paused(transaction.view)
            if current.failure.rate_limited and retry_at > self.now():
                raise FailedPrecondition(
                    f"{current.failure.message}; the next attempt is at {retry_at:%Y-%m-%d %H:%M} UTC"
                )
            with transaction.edit(current) as changed:
                changed.renew_at.FromDatetime(self.now())
                changed.ClearField("failure")

        return pb.RenewRouteCertificateResponse(index=await self._commit(request.operation_id, renew))

    async def remove_certificate(self, request: pb.RemoveCertificateRequest) -> pb.RemoveCertificateResponse:
        def remove(transaction: Transaction) -> None:
            current = _named(transaction.view, request.name)
            # Names that a wildcard only covers get certificates of their own.
            if current.spec.automatic and current.spec.name in _served_by(transaction.view, current):
                raise FailedPrecondition(
                    f"certificate {request.name} is in use by a route; "
                    f'"swarmlet certificate renew {request.name}" replaces it'
                )
            if any(not record.failures for record in current.challenge_records):
                raise FailedPrecondition(
                    f"the DNS record for {request.name} is not removed yet: try again shortly"
                )
            transaction.delete(pb.Certificate, current.id)

        return pb.RemoveCertificateResponse(index=await self._commit(request.operation_id, remove))


def _named(view: Tables, name: str) -> pb.Certificate:
    """Returns the certificate with this name. Raises NotFound."""
    certificate = view.certificates.by_name(name)
    if certificate is None:
        raise NotFound(f"certificate {name[:253]} not found")
    return certificate


def _served_by(view: Tables, certificate: pb.Certificate) -> list[str]:
    """Returns the routed host names for which routers use this certificate."""
    return [host for host in routed_hosts(view) if certificate_for(view, host) is certificate]


def _check_covers_routes(view: Tables, current: pb.Certificate, names: list[str]) -> None:
    """Raises FailedPrecondition if the new names do not cover every route that the certificate serves."""
    for host in _served_by(view, current):
        if host not in names and wildcard_of(host) not in names:
            raise FailedPrecondition(
                f"certificate {current.spec.name} serves {host}, and the new one does not; to replace it "
                f'anyway, run "swarmlet certificate rm {current.spec.name}" first'
            )
