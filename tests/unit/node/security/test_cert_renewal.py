"""When a node renews its certificate, also while clocks are wrong, and what it says if it cannot."""

import asyncio
import random
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, cast

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, PermissionDenied, SwarmletError
from swarmlet.ca.identity import Identity
from swarmlet.control.membership.certificates import CertificateAuthority
from swarmlet.node.connection_warnings import certificate_remedy
from swarmlet.node.security.cert_renewal import CertificateRenewer
from swarmlet.transport.authorization import Peer
from tests.sim.harness.world.clock import run_virtually
from tests.unit.ca.bootstrapped import CLUSTER, bootstrap, cluster_address
from tests.unit.ca.builders import MANAGER, WORKER, Cluster

HOUR = timedelta(hours=1)


class Authority:
    """Signs with its own clock, and counts."""

    def __init__(self, cluster: Cluster, now: Callable[[], datetime], *, lifetime: timedelta) -> None:
        self._cluster = cluster
        self._now = now
        self._lifetime = lifetime
        self.signed = 0

    async def renew(self, peer: Peer, csr_pem: bytes) -> pb.RenewCertificateResponse:
        self.signed += 1
        assert self.signed <= 20, "it goes on without a pause"
        certificate_pem = self._cluster.root.sign(
            csr_pem,
            node_id=peer.node_id,
            role=peer.role,
            cluster_id=peer.cluster_id,
            now=self._now(),
            lifetime=self._lifetime,
        )
        return pb.RenewCertificateResponse(certificate_pem=certificate_pem, role=peer.role)


def kept(identity: Identity, authority: Authority, now: Callable[[], datetime]) -> CertificateRenewer:
    return CertificateRenewer(
        identity=identity,
        save=lambda _identity, _lock: None,
        managers=list,
        own_authority=lambda: cast(CertificateAuthority, authority),
        changed=lambda: None,
        now=now,
        rng=random.Random(1),
    )


def run_for(span: timedelta, work: Callable[[], Any], monkeypatch: pytest.MonkeyPatch) -> None:
    """In virtual time, which knows no threads."""

    async def directly(function: Callable[..., Any], *arguments: Any) -> Any:
        return function(*arguments)

    async def main() -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(span.total_seconds()):
                await work()

    monkeypatch.setattr(asyncio, "to_thread", directly)
    run_virtually(main)


@pytest.mark.parametrize("ahead", [timedelta(minutes=50), timedelta(hours=3)])
def test_a_node_whose_clock_is_ahead_does_not_renew_in_a_tight_loop(
    ahead: timedelta, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = Cluster()
    authority = Authority(cluster, lambda: cluster.now, lifetime=HOUR)
    renewer = kept(cluster.identity("n1", WORKER, lifetime=HOUR), authority, lambda: cluster.now + ahead)

    run_for(timedelta(minutes=1), renewer.run, monkeypatch)

    assert authority.signed >= 1


def test_a_requested_renewal_is_retried_until_it_succeeds(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster()
    authority = Authority(cluster, lambda: cluster.now, lifetime=HOUR)
    renewer = kept(cluster.identity("n1", MANAGER), authority, lambda: cluster.now)
    renewer.own_authority = iter([None, None, authority, authority]).__next__
    before = renewer.identity.key_pem

    renewer.renew_soon()
    run_for(timedelta(minutes=1), renewer.run, monkeypatch)

    assert (authority.signed, renewer.identity.key_pem != before) == (1, True)


def test_a_leader_replaces_a_certificate_that_it_signed_while_its_clock_was_ahead(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = Cluster()
    authority = Authority(cluster, lambda: cluster.now, lifetime=HOUR)
    early = cluster.identity("n1", MANAGER, signed_ago=-5 * HOUR, begins_with_root=False)
    renewer = kept(early, authority, lambda: cluster.now)

    run_for(timedelta(minutes=1), renewer.run, monkeypatch)

    assert renewer.identity.not_before <= cluster.now


def test_a_certificate_from_a_clock_that_was_ahead_is_renewed_in_the_usual_time(monkeypatch) -> None:
    cluster = Cluster()

    def now() -> datetime:
        return cluster.now + timedelta(seconds=asyncio.get_running_loop().time() - began[0])

    async def run() -> None:
        began.append(asyncio.get_running_loop().time())
        await renewer.run()

    began: list[float] = []
    ahead = cluster.identity("n1", MANAGER, signed_ago=timedelta(days=-365), lifetime=HOUR)
    renewer = kept(ahead, Authority(cluster, now, lifetime=HOUR), now)

    run_for(timedelta(minutes=13), run, monkeypatch)

    assert renewer.identity.not_after < cluster.now + 2 * HOUR


def test_a_node_whose_clock_is_before_the_roots_validity_requests_no_certificate(monkeypatch) -> None:
    cluster = Cluster()
    authority = Authority(cluster, lambda: cluster.now, lifetime=HOUR)
    renewer = kept(cluster.manager(), authority, lambda: datetime(1970, 1, 1, tzinfo=UTC))

    run_for(timedelta(minutes=1), renewer.run, monkeypatch)

    assert authority.signed == 0


async def test_a_valid_certificate_is_not_replaced_by_one_that_has_expired() -> None:
    cluster = Cluster()
    valid = cluster.worker()
    renewer = kept(
        valid, Authority(cluster, lambda: cluster.now - 2 * HOUR, lifetime=HOUR), lambda: cluster.now
    )

    with pytest.raises(FailedPrecondition, match="the leader's clock shows"):
        await renewer.renew()

    assert renewer.identity == valid


@pytest.mark.parametrize("off", [timedelta(days=-400), timedelta(days=365)])
def test_a_node_with_a_wrong_clock_is_told_to_set_it(off: timedelta) -> None:
    cluster = Cluster()

    advice = certificate_remedy(cluster.manager(), cluster.now + off)

    assert f"{cluster.now + off:%Y-%m-%d %H:%M}" in advice
    assert "set it" in advice
    assert "--force" not in advice


def test_no_remedy_is_suggested_for_a_valid_certificate() -> None:
    cluster = Cluster()

    assert certificate_remedy(cluster.manager(), cluster.now) == ""


async def test_a_node_whose_renewal_is_refused_gets_the_reason() -> None:
    reason = "it was away for too long"

    async def refuse(request: pb.IssueCertificateRequest, _peer: str) -> pb.IssueCertificateResponse:
        assert not request.token
        raise PermissionDenied(reason)

    old = CLUSTER.identity("n1", WORKER, signed_ago=timedelta(days=100))
    async with bootstrap(refuse) as port:
        renewer = CertificateRenewer(
            identity=old,
            save=lambda _identity, _lock: None,
            managers=lambda: [cluster_address(port)],
            own_authority=lambda: None,
            changed=lambda: None,
            now=lambda: datetime.now(UTC),
            rng=random.Random(1),
        )

        with pytest.raises(SwarmletError, match=reason):
            await renewer.renew()
