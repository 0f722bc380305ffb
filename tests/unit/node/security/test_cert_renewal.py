"""When a node renews its certificate, also while clocks are wrong, and what it says if it cannot."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, cast

import pytest
from structlog.testing import capture_logs

from swarmlet.api import pb
from swarmlet.ca.identity import Identity
from swarmlet.control.certificates import CertificateAuthority
from swarmlet.node.connection_warnings import certificate_remedy
from swarmlet.node.security import cert_renewal
from swarmlet.node.security.cert_renewal import CertificateRenewer
from swarmlet.transport.authorization import Peer
from tests.sim.harness.world.clock import run_virtually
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
def test_a_node_whose_clock_is_ahead_does_not_renew_without_pause(
    ahead: timedelta, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = Cluster()
    authority = Authority(cluster, lambda: cluster.now, lifetime=HOUR)
    renewer = kept(cluster.identity("n1", WORKER, lifetime=HOUR), authority, lambda: cluster.now + ahead)

    run_for(timedelta(minutes=1), renewer.run, monkeypatch)

    assert authority.signed >= 1


def test_a_leader_replaces_a_certificate_that_it_signed_while_its_clock_was_ahead(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = Cluster()
    authority = Authority(cluster, lambda: cluster.now, lifetime=HOUR)
    early = cluster.identity("n1", MANAGER, signed_ago=-5 * HOUR)
    renewer = kept(early, authority, lambda: cluster.now)

    run_for(timedelta(minutes=1), renewer.run, monkeypatch)

    assert renewer.identity.not_before <= cluster.now


@pytest.mark.parametrize("off", [timedelta(days=-365), timedelta(days=365)])
def test_a_node_with_a_wrong_clock_is_told_to_set_it_before_it_leaves(off: timedelta) -> None:
    cluster = Cluster()

    advice = certificate_remedy(cluster.manager(), cluster.now + off)

    shown = f"{cluster.now + off:%Y-%m-%d %H:%M}"
    assert shown in advice
    assert 0 < advice.find("set it") < advice.find("swarm leave")


def test_a_node_with_a_valid_certificate_needs_no_way_back() -> None:
    cluster = Cluster()

    assert certificate_remedy(cluster.manager(), cluster.now) == ""


@pytest.mark.parametrize(
    ("role", "advice"), [(WORKER, 'run "swarmlet swarm leave" and'), (MANAGER, "--force-new-cluster")]
)
async def test_a_node_that_cannot_renew_any_more_says_what_to_do(
    role: pb.NodeRole.ValueType, advice: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cert_renewal, "RETRY_SECONDS_MAX", 0.01)
    old = Cluster().identity("n1", role, signed_ago=timedelta(days=100))
    renewer = CertificateRenewer(
        identity=old,
        save=lambda _identity, _lock: None,
        managers=list,
        own_authority=lambda: None,
        changed=lambda: None,
        now=lambda: datetime.now(UTC),
        rng=random.Random(1),
    )

    with capture_logs() as logs, suppress(TimeoutError):
        async with asyncio.timeout(0.2):
            await renewer.run()

    output = next(entry for entry in logs if entry["log_level"] == "error")
    assert f"expired at {old.not_after}" in output["remedy"]
    assert advice in output["remedy"]
