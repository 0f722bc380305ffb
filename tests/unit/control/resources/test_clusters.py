"""Initializing a cluster, and reading and updating it through the control API."""

import random

import pytest

from swarmlet.admission import CHECKS
from swarmlet.api import pb
from swarmlet.api.errors import Conflict, InvalidArgument, Unavailable
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.ca import tokens, unlockkey
from swarmlet.ca.root import RootCA
from swarmlet.control.membership.bootstrap import write_initial_cluster
from swarmlet.store.store import Store
from tests.builders import NOW, a_cluster, a_secret, make_store
from tests.unit.control.backups import CREDENTIALS, REPOSITORY
from tests.unit.control.fakes import ControlFixture, make_fixture

HOUR_NS = 3600 * 10**9


async def initialise(store: Store, **options: object) -> pb.Cluster:
    return await write_initial_cluster(
        store,
        checks=CHECKS,
        cluster_id="c1",
        node_id="one",
        hostname="alpha",
        address="10.0.0.1:2377",
        root_ca=RootCA.create(NOW),
        rng=random.Random(1),
        options=pb.SwarmInitRequest(**options),  # type: ignore[arg-type]
    )


async def a_swarm() -> ControlFixture:
    fixture = make_fixture()
    await initialise(fixture.store)
    return fixture


async def got(fixture: ControlFixture) -> pb.Cluster:
    return (await fixture.control.get_cluster(pb.GetClusterRequest())).cluster


# ---- the first objects


async def test_a_new_cluster_has_the_defaults() -> None:
    cluster = await initialise(make_store())

    assert cluster.spec.name == "default"
    assert cluster.spec.dispatcher.heartbeat_period_ns == 10**9
    assert cluster.spec.ca_config.node_cert_expiry_ns == 90 * 24 * HOUR_NS
    assert cluster.spec.orchestration.task_history_retention_limit == 5
    assert list(cluster.default_addr_pool) == ["10.0.0.0/8"]
    assert (cluster.subnet_size, cluster.data_path_port) == (24, 4789)
    assert cluster.tls_info.trust_root.encode() == cluster.root_ca.certificate_pem
    assert b"swarm-ca" in cluster.tls_info.cert_issuer_subject
    assert cluster.tls_info.cert_issuer_public_key


async def test_the_join_tokens_of_a_new_cluster_give_the_two_roles() -> None:
    cluster = await initialise(make_store())

    assert tokens.role_for(cluster.join_tokens.worker, cluster.join_tokens) == pb.NODE_ROLE_WORKER
    assert tokens.role_for(cluster.join_tokens.manager, cluster.join_tokens) == pb.NODE_ROLE_MANAGER


async def test_the_first_node_is_a_manager_in_state_unknown() -> None:
    store = make_store()

    await initialise(store, availability=pb.NODE_AVAILABILITY_DRAIN)

    node = store.view.nodes.get("one")
    assert node is not None
    assert node.spec.role == node.certified_role == pb.NODE_ROLE_MANAGER
    assert node.spec.availability == pb.NODE_AVAILABILITY_DRAIN
    assert node.status.state == pb.NODE_STATE_UNKNOWN
    assert node.status.addr == "10.0.0.1"
    assert node.description.hostname == "alpha"
    assert node.manager_status.addr == "10.0.0.1:2377"


async def test_init_options_set_certificate_expiry_task_history_and_heartbeat() -> None:
    cluster = await initialise(
        make_store(), cert_expiry_ns=HOUR_NS, task_history_limit=0, dispatcher_heartbeat_ns=7
    )

    assert cluster.spec.ca_config.node_cert_expiry_ns == HOUR_NS
    assert cluster.spec.orchestration.task_history_retention_limit == 0
    assert cluster.spec.dispatcher.heartbeat_period_ns == 7


async def test_raft_autolock_and_acme_settings_given_at_init_replace_the_defaults() -> None:
    acme = pb.ACMEConfig(email="ops@example.com")

    usual = (await initialise(make_store())).spec
    chosen = (
        await initialise(make_store(), snapshot_interval=77, election_tick=30, auto_lock=True, acme=acme)
    ).spec

    assert (chosen.raft.snapshot_interval, chosen.raft.election_tick, chosen.acme) == (77, 30, acme)
    assert chosen.encryption_config.auto_lock_managers and not usual.encryption_config.auto_lock_managers
    assert usual.raft.snapshot_interval and usual.raft.election_tick > usual.raft.heartbeat_tick > 0
    with pytest.raises(InvalidArgument, match="old snapshots are not kept"):
        await initialise(make_store(), max_snapshots=1)


async def test_a_new_cluster_has_the_requested_address_pool_settings() -> None:
    cluster = await initialise(
        make_store(), default_addr_pool=["10.20.0.0/16", "10.30.1.1/20"], subnet_size=26, data_path_port=7789
    )

    assert list(cluster.default_addr_pool) == ["10.20.0.0/16", "10.30.0.0/20"]
    assert (cluster.subnet_size, cluster.data_path_port) == (26, 7789)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"subnet_size": 30}, "subnet size is out of range: 30"),
        ({"default_addr_pool": ["10.0.0"]}, "invalid base pool 10.0.0"),
        ({"default_addr_pool": ["fd00::/48"]}, "invalid base pool fd00::/48"),
        ({"default_addr_pool": ["127.0.0.0/16"]}, "cannot use these addresses"),
        ({"default_addr_pool": ["10.0.0.0/25"]}, "Subnet size is too small for pool: 24"),
        (
            {"default_addr_pool": ["10.0.0.0/8", "10.1.0.0/16"]},
            "base pool 10.1.0.0/16 overlaps with 10.0.0.0/8",
        ),
        ({"data_path_port": 80}, r"Datapath port number is not in valid range \(1024-49151\) : 80"),
        ({"data_path_port": 4793}, "Datapath port 4793 is that of encrypted networks"),
    ],
)
async def test_address_pool_settings_that_networks_cannot_use_are_refused(
    options: dict[str, object], text: str
) -> None:
    with pytest.raises(InvalidArgument, match=text):
        await initialise(make_store(), **options)


async def test_an_init_that_is_repeated_keeps_the_first_cluster() -> None:
    store = make_store()
    first = await initialise(store)

    second = await initialise(store)

    assert second == first


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"cert_expiry_ns": HOUR_NS - 1}, "minimum certificate expiry time is: 1h0m0s"),
        ({"election_tick": 101}, r"ElectionTick must be between 0 \(the default\) and 100"),
        ({"dispatcher_heartbeat_ns": -1}, "heartbeat time period cannot be a negative duration"),
    ],
)
async def test_an_init_with_impossible_options_is_refused(options: dict[str, int], text: str) -> None:
    with pytest.raises(InvalidArgument, match=f"^{text}$"):
        await initialise(make_store(), **options)


# ---- reads


async def test_get_cluster_omits_the_root_ca_keys() -> None:
    fixture = await a_swarm()
    stored = fixture.store.view.cluster()
    assert stored is not None
    changed = pb.Cluster()
    changed.CopyFrom(stored)
    changed.spec.ca_config.signing_ca_key = "signing-key"
    await fixture.store.update(lambda transaction: transaction.update(changed))

    shown = await got(fixture)

    assert not shown.HasField("root_ca")
    assert stored.root_ca.private_key_pem not in shown.SerializeToString()
    assert b"signing-key" not in shown.SerializeToString()
    assert shown.join_tokens == stored.join_tokens


async def test_get_cluster_omits_the_keys_of_encrypted_networks() -> None:
    fixture = await a_swarm()
    stored = fixture.store.view.cluster()
    assert stored is not None
    changed = pb.Cluster()
    changed.CopyFrom(stored)
    changed.overlay_keys.keys.add(clock=1, secret=b"the overlay's secret")
    await fixture.store.update(lambda transaction: transaction.update(changed))

    shown = await got(fixture)

    assert not shown.HasField("overlay_keys")


async def test_a_manager_without_a_cluster_object_tells_the_client_to_wait() -> None:
    with pytest.raises(Unavailable, match="does not know the cluster yet"):
        await got(make_fixture())


# ---- changes


async def test_a_cluster_update_changes_the_spec_and_keeps_the_root_ca() -> None:
    fixture = await a_swarm()
    cluster = await got(fixture)
    cluster.spec.orchestration.task_history_retention_limit = 2

    response = await fixture.control.update_cluster(
        pb.UpdateClusterRequest(version=cluster.version.index, spec=cluster.spec)
    )

    assert response.cluster.spec.orchestration.task_history_retention_limit == 2
    assert not response.cluster.HasField("root_ca")
    stored = fixture.store.view.cluster()
    assert stored is not None
    assert stored.root_ca.private_key_pem


async def test_rotating_the_worker_token_invalidates_the_old_one_and_changes_nothing_else() -> None:
    fixture = await a_swarm()
    before = await got(fixture)

    response = await fixture.control.update_cluster(
        pb.UpdateClusterRequest(version=before.version.index, rotate_worker_token=True)
    )

    after = response.cluster
    assert after.join_tokens.manager == before.join_tokens.manager
    assert tokens.role_for(before.join_tokens.worker, after.join_tokens) is None
    assert tokens.role_for(after.join_tokens.worker, after.join_tokens) == pb.NODE_ROLE_WORKER
    assert after.spec == before.spec


async def test_join_tokens_do_not_come_from_the_seeded_id_generator() -> None:
    rotated = set()
    for _ in range(2):
        fixture = await a_swarm()
        response = await fixture.control.update_cluster(
            pb.UpdateClusterRequest(version=1, rotate_worker_token=True)
        )
        rotated.add(response.cluster.join_tokens.worker.rpartition("-")[2])

    assert len(rotated) == 2


async def test_a_rotation_that_is_repeated_rotates_once() -> None:
    fixture = await a_swarm()
    cluster = await got(fixture)
    request = pb.UpdateClusterRequest(
        operation_id="once", version=cluster.version.index, rotate_manager_token=True
    )

    first = await fixture.control.update_cluster(request)
    second = await fixture.control.update_cluster(request)

    assert second == first


async def test_a_cluster_update_from_an_old_version_is_refused() -> None:
    fixture = await a_swarm()

    with pytest.raises(Conflict, match=r"^update out of sequence$"):
        await fixture.control.update_cluster(pb.UpdateClusterRequest(version=99, rotate_worker_token=True))


async def test_a_cluster_update_that_changes_nothing_writes_nothing() -> None:
    fixture = await a_swarm()
    cluster = await got(fixture)

    response = await fixture.control.update_cluster(
        pb.UpdateClusterRequest(version=cluster.version.index, spec=cluster.spec)
    )

    assert response.index == fixture.store.applied_index == cluster.version.index


async def test_the_cluster_cannot_be_renamed() -> None:
    with pytest.raises(InvalidArgument, match=r"^modification of cluster name is not allowed$"):
        await (await a_swarm()).control.update_cluster(
            pb.UpdateClusterRequest(spec=pb.ClusterSpec(name="other"))
        )


# ---- the unlock key


async def set_autolock(fixture: ControlFixture, on: bool, *, rotate: bool = False) -> pb.Cluster:
    cluster = await got(fixture)
    cluster.spec.encryption_config.auto_lock_managers = on
    request = pb.UpdateClusterRequest(
        version=cluster.version.index, spec=cluster.spec, rotate_unlock_key=rotate
    )
    return (await fixture.control.update_cluster(request)).cluster


async def unlock_key(fixture: ControlFixture) -> str:
    return (await fixture.control.get_unlock_key(pb.GetUnlockKeyRequest())).unlock_key


async def test_an_unlock_key_exists_only_while_autolock_is_on() -> None:
    fixture = await a_swarm()

    before = await unlock_key(fixture)
    await set_autolock(fixture, True)
    first = await unlock_key(fixture)
    await set_autolock(fixture, True)
    kept = await unlock_key(fixture)
    await set_autolock(fixture, False)
    after = await unlock_key(fixture)
    await set_autolock(fixture, True)
    second = await unlock_key(fixture)

    assert before == after == ""
    assert len(unlockkey.from_text(first)) == 32
    assert kept == first
    assert second not in ("", first)


async def test_rotating_the_unlock_key_keeps_the_spec_and_the_join_tokens() -> None:
    fixture = await a_swarm()
    await set_autolock(fixture, True)
    before, key = await got(fixture), await unlock_key(fixture)

    await fixture.control.update_cluster(
        pb.UpdateClusterRequest(version=before.version.index, rotate_unlock_key=True)
    )

    after = await got(fixture)
    assert await unlock_key(fixture) not in ("", key)
    assert (after.spec, after.join_tokens) == (before.spec, before.join_tokens)


async def test_the_unlock_key_cannot_be_rotated_without_autolock() -> None:
    fixture = await a_swarm()
    await fixture.control.update_cluster(pb.UpdateClusterRequest(version=1, rotate_unlock_key=True))

    assert await unlock_key(fixture) == ""


async def test_get_and_update_cluster_omit_the_unlock_key() -> None:
    fixture = make_fixture()
    await initialise(fixture.store, auto_lock=True)
    stored = fixture.store.view.cluster()
    assert stored is not None and stored.unlock_key

    updated = await set_autolock(fixture, True, rotate=True)

    assert not updated.unlock_key
    assert not (await got(fixture)).unlock_key
    assert updated.spec.encryption_config.auto_lock_managers


@pytest.mark.parametrize("text", ["", "SWMKEY-1-", "SWMKEY-1-AAAA", "SWMKEY-1-\N{SNOWMAN}", "A" * 43])
def test_a_malformed_unlock_key_is_refused_with_dockers_message(text: str) -> None:
    with pytest.raises(InvalidArgument, match=r"^swarm could not be unlocked: invalid key provided$"):
        unlockkey.from_text(text)


# ---- settings that are checked against the swarm


def a_current_swarm(*objects, **fields):
    return make_fixture(a_cluster(feature_level=FEATURE_LEVEL, **fields), *objects)


async def changed(fixture, settings=None, **fields):
    """Returns the stored cluster after an update; `settings` are merged into its spec."""
    cluster = fixture.store.view.cluster()
    request = pb.UpdateClusterRequest(version=cluster.version.index, spec=cluster.spec, **fields)
    request.spec.MergeFrom(pb.ClusterSpec(**settings or {}))
    await fixture.control.update_cluster(request)
    return fixture.store.view.cluster()


async def test_the_notification_error_is_cleared_only_when_the_url_changes():
    fixture = a_current_swarm(notifications={"url": "https://chat.test/a", "error": "refused"})

    assert (await changed(fixture, notify_url="https://chat.test/a")).notifications.error
    assert not (await changed(fixture, notify_url="http://chat.test:81/b")).notifications.error
    assert fixture.store.view.cluster().notifications.url == "http://chat.test:81/b"
    assert not (await changed(fixture, notify_url="")).HasField("notifications")


@pytest.mark.parametrize(
    "url",
    [
        "ftp://h/",
        "https:///x",
        "https://h:0/",
        "https://h:x/",
        "https://h/a b",
        "https://h/\n",
        "https://h/" * 300,
    ],
    ids=lambda url: url[:20],
)
async def test_an_invalid_notification_url_is_refused(url):
    with pytest.raises(InvalidArgument, match="invalid URL for --notify"):
        await changed(a_current_swarm(), notify_url=url)


async def test_new_backup_settings_queue_a_backup_at_once():
    fixture = a_current_swarm(a_secret("backup", CREDENTIALS))
    assert not (await changed(fixture)).backups.state.HasField("queued_at")

    cluster = await changed(fixture, {"backup": {"repository": REPOSITORY, "secret": "backup"}})

    assert cluster.backups.state.queued_at.seconds == NOW.timestamp()


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"backup": {"repository": REPOSITORY, "secret": "unknown"}}, "secret unknown not found"),
        ({"acme": {"eab_key_id": "kid", "eab_secret": "unknown"}}, "secret unknown not found"),
        ({"acme": {"email": "nobody"}}, "e-mail address"),
        ({"router": {"proxy_protocol": True}}, "needs a trusted proxy"),
        ({"ca_config": {"external_cas": [{"url": "https://ca.test"}]}}, "external CAs are not implemented"),
    ],
)
async def test_a_cluster_setting_that_would_have_no_effect_is_refused(settings, reason):
    with pytest.raises(InvalidArgument, match=reason):
        await changed(a_current_swarm(), settings)


async def test_the_login_for_the_router_image_is_not_reused_for_another_registry():
    fixture = a_current_swarm()
    await changed(fixture, {"router": {"image": "one.test/traefik:3"}}, router_pull_auth=b"login")

    assert (
        await changed(fixture, {"router": {"image": "one.test/traefik:3.1"}})
    ).router_pull_auth == b"login"
    assert (await changed(fixture, {"router": {"image": "two.test/traefik:3.1"}})).router_pull_auth == b""


async def test_no_cluster_read_returns_the_clusters_credentials():
    hidden = {
        "router_pull_auth": b"hunter2",
        "unlock_key": b"hunter2",
        "root_ca": {"certificate_pem": b"hunter2"},
        "acme_account": {"thumbprint": "hunter2"},
        "notifications": {"url": "https://chat.test/hunter2"},
        "spec": {"ca_config": {"signing_ca_key": "hunter2", "signing_ca_cert": "hunter2"}},
    }

    assert b"hunter2" not in (await got(a_current_swarm(**hidden))).SerializeToString()


async def test_after_a_recovery_tasks_are_released_before_schedules_resume():
    fixture = a_current_swarm(recovery={"holds_tasks": True})

    cluster = await changed(fixture, release_tasks=True)
    assert cluster.HasField("recovery") and not cluster.recovery.holds_tasks

    await changed(fixture, resume_schedules=True)
    assert not (await changed(fixture, release_tasks=True)).HasField("recovery")
