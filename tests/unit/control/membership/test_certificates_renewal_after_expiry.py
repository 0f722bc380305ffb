"""An expired certificate is renewed without a join token only if the swarm was off when it expired."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import wraps

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, PermissionDenied, Unavailable
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.ca import renewal_proof, rotation
from swarmlet.ca.identity import Identity, new_key_and_csr
from swarmlet.ca.root import RootCA, join_certificates, split_certificates
from swarmlet.control.membership.bootstrap import single_manager_transaction
from swarmlet.manager.security.expired_certificates import record_expiries
from swarmlet.rules.nodes.departure import CERTIFICATE_EXPIRED
from swarmlet.transport.authorization import Peer
from tests.builders import NOW
from tests.sim.harness.world.clock import run_virtually
from tests.unit.ca.builders import MANAGER, WORKER
from tests.unit.control.fixtures import AuthorityFixture, an_office
from tests.unit.store_fixture import StoreFixture

MINUTE, HOUR, DAY = timedelta(minutes=1), timedelta(hours=1), timedelta(days=1)
AWAY = "was away for too long"


class Swarm(StoreFixture):
    """Its certificates last for two hours, and so does the grace period."""

    def __init__(self, fixture: AuthorityFixture) -> None:
        super().__init__(fixture.store)
        self.authority, self.cluster = fixture.authority, fixture.cluster
        self.tokens = fixture.cluster.join_tokens
        self.authority.now = self.now
        self._loop_began = asyncio.get_running_loop().time()
        self.skipped = timedelta(0)
        """Add to it for time off, or a step of the clock."""

    def now(self) -> datetime:
        return NOW + self.skipped + timedelta(seconds=asyncio.get_running_loop().time() - self._loop_began)

    async def run(self, span: timedelta) -> None:
        """One term of a leader."""
        with suppress(TimeoutError):
            async with asyncio.timeout(span.total_seconds()):
                await record_expiries(self.store, self.now)

    async def back_after(self, span: timedelta) -> None:
        self.skipped += span
        await self.run(MINUTE)

    async def join(self, token: str = "") -> Identity:
        key, csr = new_key_and_csr()
        request = pb.IssueCertificateRequest(
            token=token or self.tokens.worker, csr_pem=csr, feature_level=FEATURE_LEVEL
        )
        identity = self._identity(await self.authority.issue(request, "10.0.0.2"), key)
        await self.report(identity)
        return identity

    async def report(self, identity: Identity) -> None:
        await self.edit(
            pb.Node,
            identity.node_id,
            lambda node: node.description.certificate_expires_at.FromDatetime(identity.not_after),
        )

    async def renew(
        self, identity: Identity, token: str = "", feature_level: int = FEATURE_LEVEL
    ) -> Identity:
        key, csr = new_key_and_csr()
        proof = renewal_proof.prove(identity, csr, token)
        request = pb.IssueCertificateRequest(csr_pem=csr, renewal=proof, feature_level=feature_level)
        return self._identity(await self.authority.issue(request, "10.0.0.2"), key)

    async def assert_refused(self, identity: Identity, reason: str, token: str = "") -> None:
        with pytest.raises(PermissionDenied, match=reason):
            await self.renew(identity, token)

    @staticmethod
    def _identity(response: pb.IssueCertificateResponse, key: bytes) -> Identity:
        return Identity.from_pem(
            certificate_pem=response.certificate_pem, key_pem=key, root_pem=response.trusted_roots_pem
        )


def scenario(test: Callable[[Swarm, Identity], Awaitable[None]]) -> Callable[[], None]:
    """Runs in virtual time, with a worker that has just joined."""

    async def main() -> None:
        swarm = Swarm(await an_office())
        await test(swarm, await swarm.join())

    run = wraps(test)(lambda: run_virtually(main))
    del run.__wrapped__
    return run


@scenario
async def test_a_node_renews_if_the_swarm_was_off_at_its_expiry(swarm: Swarm, worker: Identity) -> None:
    await swarm.back_after(400 * DAY)

    renewed = await swarm.renew(worker)

    assert (renewed.node_id, renewed.role) == (worker.node_id, WORKER)
    assert renewed.is_valid(swarm.now())
    assert len(swarm.store.view.nodes) == 2


@scenario
async def test_a_node_renews_if_a_clock_step_skipped_its_expiry(swarm: Swarm, worker: Identity) -> None:
    leading = asyncio.create_task(swarm.run(2 * MINUTE))
    await asyncio.sleep(30)
    swarm.skipped += 100 * DAY
    await leading

    await swarm.renew(worker)


@scenario
async def test_renewal_is_unavailable_until_the_leader_has_recorded_the_expiries(
    swarm: Swarm, worker: Identity
) -> None:
    swarm.skipped += 400 * DAY

    with pytest.raises(Unavailable):
        await swarm.renew(worker)


@scenario
async def test_a_node_that_expired_while_the_swarm_ran_stays_refused(swarm: Swarm, worker: Identity) -> None:
    await swarm.run(2 * HOUR + MINUTE)
    await swarm.assert_refused(worker, AWAY)

    await swarm.back_after(400 * DAY)
    await swarm.assert_refused(worker, AWAY)

    await swarm.back_after(datetime(1970, 1, 2, tzinfo=UTC) - swarm.now())
    await swarm.back_after(NOW + 500 * DAY - swarm.now())
    await swarm.assert_refused(worker, AWAY)


@scenario
async def test_a_clock_that_was_ahead_leaves_no_renewal_grace_period(swarm: Swarm, worker: Identity) -> None:
    await swarm.back_after(400 * DAY)
    await swarm.back_after(-400 * DAY)

    await swarm.run(2 * HOUR)

    await swarm.assert_refused(worker, AWAY)


@scenario
async def test_the_grace_period_counts_the_running_time_of_all_leaders(
    swarm: Swarm, worker: Identity
) -> None:
    for _ in range(3):
        await swarm.back_after(400 * DAY)
        await swarm.run(31 * MINUTE)
    await swarm.renew(worker)

    await swarm.run(31 * MINUTE)

    await swarm.assert_refused(worker, AWAY)


@scenario
async def test_reporting_a_past_expiry_earns_no_grace_period(swarm: Swarm, worker: Identity) -> None:
    leading = asyncio.create_task(swarm.run(2 * MINUTE))
    await asyncio.sleep(30)
    await swarm.report(replace(worker, not_after=NOW - DAY))
    await leading

    await swarm.back_after(DAY)

    await swarm.assert_refused(worker, AWAY)


@scenario
async def test_a_removed_node_is_refused_even_with_a_token(swarm: Swarm, worker: Identity) -> None:
    await swarm.back_after(400 * DAY)
    await swarm.store.update(lambda transaction: transaction.delete(pb.Node, worker.node_id))

    for token in ("", swarm.tokens.worker, swarm.tokens.manager):
        await swarm.assert_refused(worker, "was removed from the swarm: run .* leave --force", token)


@scenario
async def test_a_node_with_another_key_is_refused(swarm: Swarm, worker: Identity) -> None:
    await swarm.back_after(400 * DAY)
    impostor = replace(worker, key_pem=new_key_and_csr()[0])

    for token in ("", swarm.tokens.worker):
        await swarm.assert_refused(impostor, "not signed with the key", token)


@scenario
async def test_a_renewal_proof_is_valid_only_for_its_own_request(swarm: Swarm, worker: Identity) -> None:
    await swarm.back_after(400 * DAY)
    proof = renewal_proof.prove(worker, new_key_and_csr()[1])

    with pytest.raises(PermissionDenied, match="not signed with the key"):
        await swarm.authority.issue(
            pb.IssueCertificateRequest(csr_pem=new_key_and_csr()[1], renewal=proof), ""
        )


@scenario
async def test_an_earlier_key_of_the_node_is_refused(swarm: Swarm, worker: Identity) -> None:
    await swarm.run(20 * MINUTE)
    await swarm.report(last := await swarm.renew(worker))
    await swarm.back_after(400 * DAY)

    for token in ("", swarm.tokens.worker):
        await swarm.assert_refused(worker, "has had a newer certificate", token)
    await swarm.renew(last)


@scenario
async def test_a_newer_certificate_that_the_node_never_reported_can_be_renewed(
    swarm: Swarm, worker: Identity
) -> None:
    await swarm.run(20 * MINUTE)
    unreported = await swarm.renew(worker)
    await swarm.back_after(400 * DAY)

    await swarm.renew(unreported)


@scenario
async def test_another_swarms_node_is_refused(swarm: Swarm, worker: Identity) -> None:
    await swarm.back_after(400 * DAY)
    own_root = rotation.signer(swarm.cluster.root_ca)

    # Two swarms may also have been given the same root.
    for root, cluster_id in ((RootCA.create(NOW), worker.cluster_id), (own_root, "c2")):
        key, csr = new_key_and_csr()
        pem = root.sign(csr, node_id=worker.node_id, role=WORKER, cluster_id=cluster_id, now=NOW)
        stranger = Identity.from_pem(certificate_pem=pem, key_pem=key, root_pem=root.certificate_pem)
        await swarm.assert_refused(stranger, "not signed by this swarm|removed", swarm.tokens.worker)


@scenario
async def test_a_certificate_signed_by_a_worker_is_refused(swarm: Swarm, worker: Identity) -> None:
    manager = split_certificates((await swarm.join(swarm.tokens.manager)).certificate_pem)[0]
    own = split_certificates(worker.certificate_pem)[0]
    key = serialization.load_pem_private_key(worker.key_pem, None)
    made = x509.CertificateBuilder(own.subject, manager.subject, own.public_key(), 1, NOW, NOW + DAY)
    chain = join_certificates([made.sign(key, hashes.SHA256()), own])

    await swarm.assert_refused(replace(worker, certificate_pem=chain), "not signed by this swarm")


@scenario
async def test_a_join_token_renews_an_expired_node_with_its_id_role_and_labels(
    swarm: Swarm, worker: Identity
) -> None:
    await swarm.edit(pb.Node, worker.node_id, lambda node: node.spec.labels.update(disk="ssd"))
    await swarm.run(3 * HOUR)
    await swarm.assert_refused(worker, "invalid join token", swarm.tokens.worker[:-4] + "aaaa")

    for token in (swarm.tokens.worker, swarm.tokens.manager):
        renewed = await swarm.renew(worker, token)
        assert (renewed.node_id, renewed.role) == (worker.node_id, WORKER)
    assert swarm.store.view.nodes.get(worker.node_id).spec.labels == {"disk": "ssd"}


@scenario
async def test_an_expired_manager_cannot_renew_with_the_worker_token(swarm: Swarm, worker: Identity) -> None:
    await swarm.run(3 * HOUR)
    await swarm.edit(pb.Node, worker.node_id, lambda node: setattr(node.spec, "role", MANAGER))

    await swarm.assert_refused(worker, "needs the managers' join token", swarm.tokens.worker)
    assert (await swarm.renew(worker, swarm.tokens.manager)).is_valid(swarm.now())


@scenario
async def test_a_replayed_request_gets_no_unlock_key(swarm: Swarm, worker: Identity) -> None:
    unlock_key = bytes(range(32))

    def lock(transaction) -> None:
        with transaction.edit(transaction.view.cluster()) as cluster:
            cluster.unlock_key = unlock_key

    manager = await swarm.join(swarm.tokens.manager)
    await swarm.store.update(lock)
    await swarm.back_after(400 * DAY)
    for identity in (worker, manager):
        csr = new_key_and_csr()[1]
        request = pb.IssueCertificateRequest(csr_pem=csr, renewal=renewal_proof.prove(identity, csr))
        await swarm.authority.issue(request, "10.0.0.2")
        await swarm.edit(pb.Node, identity.node_id, lambda node: setattr(node.spec, "role", MANAGER))

        replayed = await swarm.authority.issue(request, "10.0.0.3")
        connected = await swarm.authority.renew(
            Peer(identity.node_id, replayed.role, identity.cluster_id), csr
        )

        assert unlock_key not in replayed.SerializeToString()
        assert replayed.role == identity.role, "a new manager without the key would save its files unlocked"
        assert (connected.role, connected.manager_lock.unlock_key) == (MANAGER, unlock_key)


@scenario
async def test_a_demoted_manager_returns_as_a_worker(swarm: Swarm, _: Identity) -> None:
    manager = await swarm.join(swarm.tokens.manager)
    await swarm.edit(pb.Node, manager.node_id, lambda node: setattr(node.spec, "role", WORKER))
    await swarm.back_after(400 * DAY)

    assert (await swarm.renew(manager)).role == WORKER


@scenario
async def test_restoring_an_old_backup_grants_no_grace_period(swarm: Swarm, worker: Identity) -> None:
    swarm.skipped += 400 * DAY
    restored = single_manager_transaction(
        swarm.store.view, node_id="new", address="a:1", hostname="h", now=swarm.now(), rng=random.Random(5)
    )
    node = next(c.object.node for c in restored.changes if c.object.node.id == worker.node_id)
    await swarm.edit(pb.Node, worker.node_id, lambda stored: stored.CopyFrom(node))

    await swarm.run(MINUTE)

    await swarm.assert_refused(worker, AWAY)


@scenario
async def test_a_node_that_an_older_leader_marked_expired_renews_only_if_marked_just_now(
    swarm: Swarm, _: Identity
) -> None:
    lost, long_ago, just_now = [await swarm.join() for _ in range(3)]
    for identity, down_after in ((lost, HOUR), (long_ago, DAY), (just_now, 400 * DAY)):
        status = pb.NodeStatus(state=pb.NODE_STATE_DOWN, message=CERTIFICATE_EXPIRED)
        status.down_since.FromDatetime(NOW + down_after)
        await swarm.edit(pb.Node, identity.node_id, lambda node, status=status: node.status.CopyFrom(status))

    await swarm.back_after(400 * DAY + HOUR)

    await swarm.assert_refused(lost, AWAY)
    await swarm.assert_refused(long_ago, AWAY)
    await swarm.renew(just_now)


@scenario
async def test_validity_starts_when_the_roots_does_except_for_nodes_of_older_releases(
    swarm: Swarm, _: Identity
) -> None:
    swarm.skipped += 400 * DAY

    new = await swarm.join()
    old = await swarm.renew(new, feature_level=7)

    assert new.not_before == new.issuer_not_before < NOW
    assert old.not_before == old.signed_at - HOUR
    assert new.lifetime == old.lifetime == 2 * HOUR


@scenario
async def test_no_certificate_is_signed_before_the_root_is_valid(swarm: Swarm, worker: Identity) -> None:
    swarm.skipped -= 2 * DAY

    with pytest.raises(FailedPrecondition, match="set that clock"):
        await swarm.renew(worker)
