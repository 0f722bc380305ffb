"""From one root to another: who accepts whom at every step, over real TLS connections."""

import asyncio
import random
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.ca import rotation, tokens
from swarmlet.ca.custom_root import provided_root
from swarmlet.ca.identity import Identity, new_key_and_csr
from swarmlet.ca.root import MANAGER_NAME, RootCA, SigningKey, split_certificates
from swarmlet.transport.bootstrap import BootstrapServer, join
from swarmlet.transport.grpc_credentials import channel
from tests.unit.ca.builders import CLUSTER_ID, MANAGER, WORKER
from tests.unit.ca.external_roots import ecdsa, pem_of, root_of, rsa_key
from tests.unit.ca.mtls_server import RENEW, call, serving

NOW = datetime.now(UTC)
OLD = RootCA.create(NOW)


def a_cluster(root: RootCA = OLD) -> pb.Cluster:
    cluster = pb.Cluster(id=CLUSTER_ID, tls_info=rotation.tls_info(root.certificate_pem))
    cluster.root_ca.certificate_pem = root.certificate_pem
    cluster.root_ca.private_key_pem = root.private_key_pem
    cluster.join_tokens.worker = "old"
    return cluster


def certified(cluster: pb.Cluster, node_id: str, *, roots_pem: bytes = b"") -> Identity:
    """A manager by who signs now; trusts what nodes are told to trust unless other roots are given."""
    key_pem, csr_pem = new_key_and_csr()
    certificate_pem = rotation.signer(cluster.root_ca).sign(
        csr_pem, node_id=node_id, role=MANAGER, cluster_id=CLUSTER_ID, now=NOW
    )
    return Identity.from_pem(
        certificate_pem=certificate_pem,
        key_pem=key_pem,
        root_pem=roots_pem or rotation.trusted_roots_pem(cluster.root_ca),
    )


async def can_talk(client: Identity, server: Identity) -> bool:
    async with serving(lambda: server) as served:
        async with channel(served.address, client, target=MANAGER_NAME) as made:
            try:
                return await call(made, RENEW, timeout_seconds=5) == [b"got a"]
            except grpc.aio.AioRpcError as error:
                assert error.code() is grpc.StatusCode.UNAVAILABLE
                return False


async def all_can_talk(*identities: Identity) -> bool:
    pairs = [(a, b) for a in identities for b in identities if a is not b]
    return all(await asyncio.gather(*(can_talk(a, b) for a, b in pairs)))


def provided(key: SigningKey) -> RootCA:
    return provided_root(root_of(key), pem_of(key), NOW)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (lambda: OLD, lambda: RootCA.create(NOW)),
        (lambda: OLD, lambda: provided(rsa_key(2048))),
        (lambda: provided(rsa_key(3072)), lambda: provided(ecdsa(ec.SECP384R1()))),
        (lambda: provided(ecdsa(ec.SECP521R1())), lambda: RootCA.create(NOW)),
    ],
)
async def test_nodes_at_any_step_of_a_rotation_accept_each_other(
    old: Callable[[], RootCA], new: Callable[[], RootCA]
) -> None:
    cluster = a_cluster(old())
    before = certified(cluster, "before")
    rotation.begin(cluster, new(), pb.JoinTokens(worker="new"))
    trusting = before.with_roots(rotation.trusted_roots_pem(cluster.root_ca))
    rotation.enable_signing(cluster)
    signed_by_new = certified(cluster, "signed")
    # One that has joined with the old token, or has missed the first step.
    trusts_old_only = certified(cluster, "joined", roots_pem=before.root_pem)

    assert await all_can_talk(before, trusting, signed_by_new)
    assert await all_can_talk(before, trusts_old_only, signed_by_new)

    rotation.finish(cluster)
    finished = signed_by_new.with_roots(rotation.trusted_roots_pem(cluster.root_ca))

    assert await all_can_talk(trusts_old_only, signed_by_new, finished)
    assert await all_can_talk(signed_by_new, finished, certified(cluster, "new"))
    assert not await can_talk(before, finished)


async def test_all_nodes_accept_each_other_after_a_rotation_is_restarted() -> None:
    cluster = a_cluster()
    before = certified(cluster, "before")
    rotation.begin(cluster, RootCA.create(NOW), pb.JoinTokens())
    rotation.enable_signing(cluster)
    by_first = certified(cluster, "first")
    rotation.begin(cluster, RootCA.create(NOW), pb.JoinTokens())

    assert not cluster.root_ca.rotation.signs
    reported = rotation.trusted_roots_pem(cluster.root_ca)
    rotation.enable_signing(cluster)
    by_second = certified(cluster, "second")

    assert await all_can_talk(before.with_roots(reported), by_first.with_roots(reported), by_first, by_second)


async def test_all_nodes_accept_each_other_after_a_rotation_is_cancelled() -> None:
    cluster = a_cluster()
    before = certified(cluster, "before")
    rotation.begin(cluster, RootCA.create(NOW), pb.JoinTokens(worker="new"))
    rotation.enable_signing(cluster)
    by_next = certified(cluster, "next")
    rotation.cancel_rotation(cluster)

    reported = rotation.trusted_roots_pem(cluster.root_ca)
    assert reported == OLD.certificate_pem
    assert rotation.issuer_public_key(cluster.root_ca) == before.issuer_public_key
    assert cluster.join_tokens.worker == "old"
    assert await all_can_talk(before, by_next.with_roots(reported), by_next, certified(cluster, "new"))


def test_tls_info_shows_the_new_issuer_at_once_and_the_new_root_after_the_rotation() -> None:
    cluster, new = a_cluster(), provided(ecdsa())

    rotation.begin(cluster, new, pb.JoinTokens(worker="new"))

    desired = rotation.tls_info(new.certificate_pem)
    assert cluster.root_rotation_in_progress
    assert cluster.desired_root_pem.encode() == new.certificate_pem
    assert cluster.tls_info.trust_root.encode() == OLD.certificate_pem
    assert cluster.tls_info.cert_issuer_public_key == desired.cert_issuer_public_key
    assert cluster.join_tokens.worker == "old"

    rotation.enable_signing(cluster)
    rotation.finish(cluster)

    assert not cluster.root_rotation_in_progress
    assert cluster.desired_root_pem == ""
    assert cluster.tls_info == desired
    assert certified(cluster, "n").tls_info() == desired
    assert cluster.join_tokens.worker == "new"
    assert not cluster.root_ca.HasField("rotation")


def test_a_new_certificate_verifies_against_the_old_root_only_with_its_intermediate() -> None:
    cluster = a_cluster()
    rotation.begin(cluster, RootCA.create(NOW), pb.JoinTokens())
    rotation.enable_signing(cluster)
    identity = certified(cluster, "n", roots_pem=OLD.certificate_pem)
    leaf, intermediate = split_certificates(identity.certificate_pem)
    assert intermediate.extensions.get_extension_for_class(x509.BasicConstraints).value.path_length == 0

    with pytest.raises(InvalidArgument, match="not signed by the root"):
        Identity.from_pem(
            certificate_pem=identity.certificate_pem[: -len(cluster.root_ca.rotation.cross_signed_pem)],
            key_pem=identity.key_pem,
            root_pem=OLD.certificate_pem,
        )

    assert leaf.issuer == intermediate.subject


def test_an_identity_with_an_intermediate_and_two_roots_is_saved_and_loaded(tmp_path: Path) -> None:
    cluster = a_cluster()
    rotation.begin(cluster, RootCA.create(NOW), pb.JoinTokens())
    rotation.enable_signing(cluster)
    identity = certified(cluster, "n")

    identity.save(tmp_path)

    assert Identity.load(tmp_path) == identity
    assert len(split_certificates(identity.root_pem)) == 2
    assert len(split_certificates(identity.certificate_pem)) == 2


@pytest.mark.integration
async def test_a_machine_can_join_at_every_rotation_step_with_the_current_token() -> None:
    cluster = a_cluster()
    cluster.join_tokens.worker = token_for(OLD)
    new = RootCA.create(NOW)
    manager = certified(cluster, "m1")

    async def issue(request: pb.IssueCertificateRequest, _peer: str) -> pb.IssueCertificateResponse:
        assert request.token == cluster.join_tokens.worker
        certificate_pem = rotation.signer(cluster.root_ca).sign(
            request.csr_pem, node_id="w1", role=WORKER, cluster_id=CLUSTER_ID, now=NOW
        )
        return pb.IssueCertificateResponse(
            node_id="w1",
            role=WORKER,
            cluster_id=CLUSTER_ID,
            certificate_pem=certificate_pem,
            trusted_roots_pem=rotation.trusted_roots_pem(cluster.root_ca),
        )

    server = BootstrapServer(lambda: manager, issue)
    port = await server.start("127.0.0.1", 0)

    async def joined() -> Identity:
        """A joiner's identity, which must be one that the manager and it can work with."""
        identity, _ = await join(f"127.0.0.1:{port - 1}", cluster.join_tokens.worker, timeout_seconds=60)
        assert await can_talk(identity, manager)
        return identity

    try:
        assert (await joined()).root_pem == OLD.certificate_pem
        rotation.begin(cluster, new, pb.JoinTokens(worker=token_for(new)))
        both = rotation.trusted_roots_pem(cluster.root_ca)
        assert (await joined()).root_pem == both
        manager = manager.with_roots(both)
        assert (await joined()).root_pem == both
        rotation.enable_signing(cluster)
        early = await joined()
        assert early.issuer_public_key != manager.issuer_public_key
        manager = certified(cluster, "m1")
        assert (await joined()).root_pem == both
        rotation.finish(cluster)
        # The manager that is asked has not yet been told.
        assert (await joined()).root_pem == new.certificate_pem
        manager = manager.with_roots(new.certificate_pem)
        assert (await joined()).root_pem == new.certificate_pem
    finally:
        await server.stop()


def token_for(root: RootCA) -> str:
    return tokens.generate(root.digest(), random.SystemRandom())
