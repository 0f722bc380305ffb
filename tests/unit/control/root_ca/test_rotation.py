"""Starting, restarting and cancelling a rotation of the root CA through the control API."""

import hashlib
import random
from datetime import timedelta

import pytest

from swarmlet.admission import CHECKS
from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.ca.identity import new_key_and_csr
from swarmlet.ca.root import RootCA, split_certificates
from swarmlet.ca.tokens import parse
from swarmlet.control.membership.bootstrap import write_initial_cluster
from swarmlet.control.membership.certificates import CertificateAuthority
from tests.builders import NOW
from tests.unit.ca.external_roots import ecdsa, pem_of, public_key_bytes, root_of
from tests.unit.control.fakes import ControlFixture, make_fixture

KEY = ecdsa()
OWN = root_of(KEY, begins=NOW - timedelta(days=1), ends=NOW + timedelta(days=3000)).decode()
OWN_KEY = pem_of(KEY).decode()


async def a_swarm() -> ControlFixture:
    fixture = make_fixture()
    await write_initial_cluster(
        fixture.store,
        checks=CHECKS,
        cluster_id="c1",
        node_id="one",
        hostname="alpha",
        address="10.0.0.1:2377",
        root_ca=RootCA.create(NOW),
        rng=random.Random(1),
        options=pb.SwarmInitRequest(),
    )
    return fixture


async def update(fixture: ControlFixture, **ca_config: object) -> pb.Cluster:
    """What a user does: reads the spec, edits it, sends it back."""
    shown = (await fixture.control.get_cluster(pb.GetClusterRequest())).cluster
    for name, value in ca_config.items():
        setattr(shown.spec.ca_config, name, value)
    request = pb.UpdateClusterRequest(version=shown.version.index, spec=shown.spec)
    return (await fixture.control.update_cluster(request)).cluster


def stored(fixture: ControlFixture) -> pb.Cluster:
    cluster = fixture.store.view.cluster()
    assert cluster is not None
    return cluster


async def test_a_forced_rotation_creates_a_new_root_and_keeps_the_join_tokens() -> None:
    fixture = await a_swarm()
    before = stored(fixture)

    response = await update(fixture, force_rotate=1)

    assert response.root_rotation_in_progress
    assert response.desired_root_pem not in ("", before.tls_info.trust_root)
    assert response.tls_info.trust_root == before.tls_info.trust_root
    assert response.join_tokens == before.join_tokens
    assert not response.HasField("root_ca")
    rotation = stored(fixture).root_ca.rotation
    assert rotation.certificate_pem.decode() == response.desired_root_pem
    assert not rotation.signs
    assert parse(rotation.join_tokens.worker).digest == RootCA(rotation.certificate_pem, b"").digest()
    assert rotation.private_key_pem not in response.SerializeToString()


async def test_an_unrelated_cluster_update_neither_starts_nor_affects_a_rotation() -> None:
    fixture = await a_swarm()
    await update(fixture)
    assert not stored(fixture).root_ca.HasField("rotation")
    await update(fixture, force_rotate=1)
    rotation = stored(fixture).root_ca.rotation

    await update(fixture, node_cert_expiry_ns=5 * 3600 * 10**9)

    assert stored(fixture).root_ca.rotation == rotation
    assert stored(fixture).spec.ca_config.node_cert_expiry_ns == 5 * 3600 * 10**9


async def test_a_rotation_to_a_user_supplied_root_keeps_its_key_out_of_the_spec() -> None:
    fixture = await a_swarm()

    response = await update(fixture, signing_ca_cert=OWN, signing_ca_key=OWN_KEY)

    assert response.desired_root_pem == OWN
    assert not stored(fixture).spec.ca_config.signing_ca_cert
    assert not stored(fixture).spec.ca_config.signing_ca_key
    again = await update(fixture, signing_ca_cert=OWN, signing_ca_key=OWN_KEY)
    assert again.version.index == response.version.index


async def test_a_second_rotation_starts_over_from_the_root_that_is_trusted() -> None:
    fixture = await a_swarm()
    present = stored(fixture).root_ca.certificate_pem
    first = await update(fixture, force_rotate=1)

    second = await update(fixture, force_rotate=2)

    assert second.desired_root_pem != first.desired_root_pem
    root_ca = stored(fixture).root_ca
    assert root_ca.certificate_pem == present
    crossed = split_certificates(root_ca.rotation.cross_signed_pem)[0]
    crossed.verify_directly_issued_by(split_certificates(present)[0])
    assert crossed.public_key() == split_certificates(root_ca.rotation.certificate_pem)[0].public_key()


async def test_rotating_to_the_current_root_cancels_the_rotation() -> None:
    fixture = await a_swarm()
    await update(fixture, force_rotate=1)
    present = stored(fixture).root_ca

    response = await update(
        fixture,
        signing_ca_cert=present.certificate_pem.decode(),
        signing_ca_key=present.private_key_pem.decode(),
    )

    assert not response.root_rotation_in_progress
    assert response.desired_root_pem == ""
    assert not stored(fixture).root_ca.HasField("rotation")


@pytest.mark.parametrize(
    ("certificate", "key", "text"),
    [
        ("", OWN_KEY, "cert must also be provided"),
        (OWN, "", "needs its key"),
        (OWN, pem_of(ecdsa()).decode(), "does not belong"),
        ("rubbish", OWN_KEY, "not valid PEM"),
    ],
)
async def test_a_rotation_to_an_unusable_root_changes_nothing(certificate: str, key: str, text: str) -> None:
    fixture = await a_swarm()
    before = stored(fixture)

    with pytest.raises(InvalidArgument, match=text):
        await update(fixture, signing_ca_cert=certificate, signing_ca_key=key)

    assert stored(fixture) == before


async def test_a_root_that_reuses_the_key_identifier_of_another_is_refused() -> None:
    fixture = await a_swarm()
    await update(fixture, signing_ca_cert=OWN, signing_ca_key=OWN_KEY)
    other = ecdsa()
    identifier = hashlib.sha256(public_key_bytes(KEY)).digest()[:16]
    confusing = root_of(other, begins=NOW, ends=NOW + timedelta(days=3000), identifier=identifier)

    with pytest.raises(InvalidArgument, match="could not tell them apart"):
        await update(fixture, signing_ca_cert=confusing.decode(), signing_ca_key=pem_of(other).decode())


@pytest.mark.parametrize("change", [{"name": "Root 2027"}, {"identifier": b"another identifier"}])
async def test_a_root_that_is_issued_again_for_its_key_must_keep_its_name_and_identifier(change) -> None:
    fixture = await a_swarm()
    await update(fixture, signing_ca_cert=OWN, signing_ca_key=OWN_KEY)
    again = root_of(KEY, begins=NOW, ends=NOW + timedelta(days=3000), **change)

    with pytest.raises(InvalidArgument, match="keep that root's key, name and subject key identifier"):
        await update(fixture, signing_ca_cert=again.decode(), signing_ca_key=OWN_KEY)


async def test_a_root_that_has_expired_can_be_rotated() -> None:
    fixture = await a_swarm()

    def expire(transaction) -> None:
        with transaction.edit(stored(fixture)) as cluster:
            begins, ends = NOW - timedelta(days=400), NOW - timedelta(days=2)
            cluster.root_ca.certificate_pem = root_of(KEY, begins=begins, ends=ends)
            cluster.root_ca.private_key_pem = pem_of(KEY)

    await fixture.store.update(expire)

    assert (await update(fixture, force_rotate=1)).root_rotation_in_progress


async def test_the_keep_old_snapshots_setting_is_refused() -> None:
    fixture = await a_swarm()
    shown = (await fixture.control.get_cluster(pb.GetClusterRequest())).cluster
    shown.spec.raft.keep_old_snapshots = 2

    with pytest.raises(InvalidArgument, match="old snapshots are not kept"):
        await fixture.control.update_cluster(
            pb.UpdateClusterRequest(version=shown.version.index, spec=shown.spec)
        )


async def test_joiners_during_a_rotation_get_both_roots_and_a_certificate_of_the_signing_root() -> None:
    fixture = await a_swarm()
    await update(fixture, force_rotate=1)
    authority = CertificateAuthority(
        fixture.store, now=lambda: NOW, consensus=fixture.consensus, managers=list
    )

    async def issuers() -> list[int]:
        request = pb.IssueCertificateRequest(
            token=stored(fixture).join_tokens.worker,
            csr_pem=new_key_and_csr()[1],
            feature_level=FEATURE_LEVEL,
        )
        response = await authority.issue(request, "10.0.0.2")
        assert len(split_certificates(response.trusted_roots_pem)) == 2
        leaf, *others = split_certificates(response.certificate_pem)
        roots = split_certificates(response.trusted_roots_pem)
        assert others[-1] in roots
        leaf.verify_directly_issued_by(others[-1])
        return [roots.index(others[-1]), len(others)]

    before = await issuers()
    changed = pb.Cluster()
    changed.CopyFrom(stored(fixture))
    changed.root_ca.rotation.signs = True
    await fixture.store.update(lambda transaction: transaction.update(changed))

    assert before == [0, 1]
    assert await issuers() == [1, 2]
