"""A member that was off while the managers were replaced comes back, and nobody else does."""

import asyncio
import dataclasses
import random
import socket
import ssl
from contextlib import closing, suppress
from datetime import UTC, datetime

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import PermissionDenied, Unavailable
from swarmlet.ca.identity import new_key_and_csr
from swarmlet.ca.root import RootCA
from swarmlet.node import referrals
from swarmlet.node.swarm_init import first_manager
from swarmlet.transport import bootstrap
from swarmlet.transport.dialer import Dialer
from swarmlet.transport.tls import anonymous_context
from tests.unit.node.running_nodes import MANAGER, WORKER, Hosts, running_hosts, until

pytestmark = pytest.mark.integration


@pytest.fixture
async def hosts(tmp_path, monkeypatch):
    monkeypatch.setattr(referrals, "ROUND_SECONDS", 0.1)
    # Nodes on loopback are not sent the other workers' addresses.
    monkeypatch.setattr("swarmlet.manager.dispatcher.assignments.networks.is_loopback", lambda _: False)
    async with running_hosts(tmp_path) as hosts:
        yield hosts


async def hand_over(hosts: Hosts, former: str, successor: str) -> None:
    """Makes `successor`, a worker or a new host, the only manager."""
    if successor in hosts.ids:
        await hosts.set_role(successor, MANAGER, former)
    else:
        await hosts.add(successor, former, MANAGER)
    await until(lambda: hosts.stored(successor, former).HasField("manager_status"))
    await hosts.set_role(former, WORKER, successor)
    await until(lambda: hosts[former].swarm.identity.role == WORKER)


@pytest.mark.parametrize(
    ("successor", "switched_off"),
    [("b", "a"), ("n", "b"), ("n", "a")],
    ids=["from the new manager", "from the former manager", "from another worker"],
)
async def test_a_worker_learns_the_new_manager_from_any_member_that_it_knows(hosts, successor, switched_off):
    await hosts.form("a", "bw")
    await until((hosts.directory / "w/worker/members.json").exists)
    await hosts.stop("w")
    await hand_over(hosts, "a", successor)
    await hosts.stop(switched_off)

    worker = await hosts.start("w")

    await until(lambda: worker.swarm.is_connected)
    assert worker.swarm.identity.node_id == hosts.ids["w"]
    assert list(worker.swarm.membership.managers) == [hosts.address(successor)]


async def test_a_manager_that_was_demoted_and_replaced_while_it_was_off_returns_as_a_worker(hosts):
    await hosts.form("abw")
    await until((hosts.directory / "w/worker/members.json").exists)
    await hosts.stop("w")
    for name in "wb":
        await hosts.set_role(name, WORKER, "a")
        await until(lambda name=name: not hosts.stored(name, "a").HasField("manager_status"))
    await hand_over(hosts, "a", "n")

    former = await hosts.start("w")

    await until(lambda: former.swarm.identity.role == WORKER and former.swarm.is_connected)


async def test_a_removed_worker_that_is_referred_to_the_managers_stays_out(hosts):
    await hosts.form("a", "w")
    await until((hosts.directory / "w/worker/members.json").exists)
    await hosts.stop("w")
    await hosts["a"].control().remove_node(pb.RemoveNodeRequest(node_id=hosts.ids["w"], force=True))
    await hand_over(hosts, "a", "n")

    worker = await hosts.start("w")

    await until(lambda: "swarm leave --force" in worker.swarm.error)
    assert hosts.stored("w", "n") is None


async def test_referrals_pass_only_between_known_nodes_of_one_swarm(hosts):
    await hosts.form("a", "w")
    manager, worker_id, address = hosts["a"].swarm, hosts.ids["w"], hosts.address("w")
    stored_root = manager.manager.store.view.cluster().root_ca
    roots = RootCA(stored_root.certificate_pem, stored_root.private_key_pem), RootCA.create(datetime.now(UTC))

    async def received(context: ssl.SSLContext) -> bytes:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with suppress(OSError):
            reader, writer = await asyncio.open_connection(
                hosts.host("w"), hosts.port + 1, ssl=context, server_hostname=referrals.SERVER_NAME
            )
            with closing(writer):
                return await reader.read()
        return b""

    await hosts["w"].swarm._referrals._listen_if_worker()
    assert await referrals.ask(manager.identity, worker_id, address) == [hosts.address("a")]
    assert await referrals.ask(manager.identity, "another-node", address) == ()
    assert await received(referrals.client_context(manager.identity, "any"))
    assert not await received(anonymous_context(manager.identity.root_pem))
    for root, cluster_id in zip(roots, ("another-swarm", manager.identity.cluster_id), strict=True):
        stranger = first_manager(root, cluster_id, 0, datetime.now(UTC), random.Random())
        assert not await received(referrals.client_context(stranger, "any"))
    # Raft would take a completed handshake for a manager that refuses its calls.
    with pytest.raises(OSError):
        await Dialer(lambda: manager.identity)(worker_id, address, asyncio.Protocol)


async def test_a_worker_whose_join_port_is_taken_works_all_the_same(hosts):
    with socket.create_server((hosts.host("w"), hosts.port + 1)):
        await hosts.form("a", "w")

        await hosts["w"].swarm._referrals._listen_if_worker()

        assert hosts["w"].swarm.is_connected and not hosts["w"].info().warnings


@pytest.fixture
async def lost_worker(hosts):
    """The worker w, which knows only a host that is off. The swarm's manager is n."""
    await hosts.form("a", "w")
    await hosts.stop("w")
    await hand_over(hosts, "a", "n")
    await hosts.stop("a")
    return await hosts.start("w")


@pytest.mark.parametrize("token_role", [WORKER, MANAGER])
async def test_swarm_join_brings_a_lost_worker_back_with_its_id_and_role(hosts, lost_worker, token_role):
    response = await hosts.join("w", "n", token_role)

    await until(lambda: lost_worker.swarm.is_connected)
    assert (response.node_id, response.role) == (hosts.ids["w"], WORKER)
    assert hosts.stored("w", "n").spec.role == lost_worker.swarm.identity.role == WORKER
    with pytest.raises(Unavailable, match="already part of a swarm"):
        await hosts.join("w", "n", token_role)


async def test_swarm_join_refuses_another_key_an_old_token_and_a_removed_node(hosts, lost_worker):
    identity, control = lost_worker.swarm.identity, hosts["n"].control()
    cluster = (await control.get_cluster(pb.GetClusterRequest())).cluster
    token = cluster.join_tokens.worker

    with pytest.raises(PermissionDenied, match="not signed with the key of the certificate"):
        other_key = dataclasses.replace(identity, key_pem=new_key_and_csr()[0])
        await bootstrap.renew(hosts.address("n"), other_key, token)

    await control.update_cluster(
        pb.UpdateClusterRequest(version=cluster.version.index, rotate_worker_token=True)
    )
    with pytest.raises(PermissionDenied, match="invalid join token"):
        await lost_worker.join(pb.SwarmJoinRequest(remote_address=hosts.address("n"), token=token))

    await control.remove_node(pb.RemoveNodeRequest(node_id=identity.node_id, force=True))
    with pytest.raises(PermissionDenied, match=r"was removed from the swarm.*swarm leave --force"):
        await hosts.join("w", "n", MANAGER)

    assert lost_worker.swarm.identity == identity
    assert hosts.stored("w", "n") is None


async def test_a_worker_leaves_its_port_to_a_task_that_publishes_it(tmp_path, monkeypatch):
    monkeypatch.setattr(referrals, "ROUND_SECONDS", 0.1)
    async with running_hosts(tmp_path) as hosts:
        await hosts.form("a", "w")
        address = (hosts.host("w"), hosts.port + 1)
        await until(lambda: is_taken(address))
        spec = pb.ServiceSpec(name="app")
        spec.task_template.container_spec.MergeFrom(pb.ContainerSpec(image="none", args=["sleep", "5"]))
        spec.task_template.placement.constraints.append("node.role==worker")
        spec.endpoint_spec.ports.add(
            target_port=address[1], published_port=address[1], publish_mode=pb.PUBLISH_MODE_HOST
        )

        await hosts["a"].control().create_service(pb.CreateServiceRequest(spec=spec))

        await until(lambda: not is_taken(address))


def is_taken(address):
    with socket.socket() as probe:
        return probe.connect_ex(address) == 0
