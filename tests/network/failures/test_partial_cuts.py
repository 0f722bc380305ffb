"""Real daemons of which one cannot reach the leader, but does reach the other managers."""

import asyncio
import json
import os
import shutil
from contextlib import contextmanager

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import PermissionDenied
from swarmlet.api.v1 import dispatcher_pb2_grpc
from swarmlet.ca.identity import Identity, new_key_and_csr
from swarmlet.ca.root import MANAGER_NAME
from swarmlet.control.serving.grpc import call
from swarmlet.lab.cluster import Lab
from swarmlet.manager.calls.forwarded_calls import NODE_METADATA
from swarmlet.transport.grpc_credentials import channel
from tests.e2e.labs import running_lab
from tests.network import faults

pytestmark = pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("nft"), reason="needs root and nft")

WORKER = "worker1"
RELAYED = "another manager relays this node's session"
DIRECT = "the leader answers again"


@pytest.fixture(scope="module")
def swarm():
    with running_lab("--managers", "3", "--workers", "1", "--hosts") as commands:
        script = "echo hello from the worker; exec sleep 3600"
        commands.create("app", "--constraint", f"node.hostname=={WORKER}", "none", "sh", "-c", script)
        yield commands


def node_of(swarm, name):
    return Lab.load(swarm.directory).layout.node(name)


def logged(swarm, name, text):
    return node_of(swarm, name).log.read_text().count(text)


def dropped(swarm, name, leader):
    return faults.dropped(faults.switch_of(Lab.load(swarm.directory)), name, [leader])


@contextmanager
def refused(swarm, name, leader):
    chain = "chain out { type filter hook output priority 0; %s; }"
    rule = f"ip daddr {node_of(swarm, leader).address} meta l4proto tcp reject with tcp reset"
    swarm.lab("exec", name, "--", "nft", f"table ip refused {{ {chain % rule}; }}")
    try:
        yield
    finally:
        swarm.lab("exec", name, "--", "nft", "delete table ip refused")


def times_down(swarm, name):
    lines = [line for n in (1, 2, 3) for line in node_of(swarm, f"manager{n}").log.read_text().splitlines()]
    return sum("node is down" in line and name in line for line in lines)


def assert_answers(swarm):
    assert "hello from the worker" in swarm.swarmlet("service", "logs", "app")
    assert swarm.swarmlet("service", "exec", "-i", "app", "cat", stdin="both ways") == "both ways"
    assert [row["Node"] for row in swarm.rows("service", "stats", "--no-stream", "app")] == [WORKER]


def test_a_worker_that_reaches_only_the_followers_stays_ready_and_answers_calls(swarm):
    (task,) = swarm.tasks("app")
    relayed, down = logged(swarm, WORKER, RELAYED), times_down(swarm, WORKER)
    certificates = node_of(swarm, WORKER).state_dir / "certificates"
    before = Identity.load(certificates)

    with dropped(swarm, WORKER, swarm.leader()):
        swarm.until(lambda: logged(swarm, WORKER, RELAYED) > relayed, "a relayed session")
        assert_answers(swarm)
        assert "Session Transport: grpc" in swarm.swarmlet("system", "info", node=WORKER)
        swarm.swarmlet("swarm", "ca", "--rotate", "--quiet")

    after = Identity.load(certificates)
    assert after.issuer_public_key != before.issuer_public_key
    assert (after.node_id, after.role) == (before.node_id, pb.NODE_ROLE_WORKER)
    assert times_down(swarm, WORKER) == down
    assert [each["ID"] for each in swarm.tasks("app")] == [task["ID"]]


def test_only_managers_may_forward_calls(swarm):
    leader = node_of(swarm, swarm.leader())
    worker = Identity.load(node_of(swarm, WORKER).state_dir / "certificates")

    async def renew():
        async with channel(leader.cluster_address, worker, target=MANAGER_NAME) as made:
            renew = dispatcher_pb2_grpc.ForwardedCallsStub(made).Renew
            metadata = [(NODE_METADATA, leader.node_id)]
            request = pb.RenewCertificateRequest(csr_pem=new_key_and_csr()[1])
            await call(
                lambda each, timeout: renew(each, timeout=timeout, metadata=metadata), request, timeout=10
            )

    with pytest.raises(PermissionDenied, match="may not call"):
        asyncio.run(renew())


@pytest.mark.slow
def test_a_worker_that_starts_without_a_link_to_the_leader_is_ready_and_reconnects_later(swarm):
    leader = swarm.leader()

    with refused(swarm, WORKER, leader):
        relayed, direct = logged(swarm, WORKER, RELAYED), logged(swarm, WORKER, DIRECT)
        swarm.lab("restart", WORKER)
        swarm.until(lambda: logged(swarm, WORKER, RELAYED) > relayed, "a relayed session")
        assert_answers(swarm)

    swarm.until(lambda: logged(swarm, WORKER, DIRECT) > direct, "a session with the leader itself")
    assert_answers(swarm)


@pytest.mark.slow
def test_a_follower_without_a_link_to_the_leader_stays_ready_and_reports_the_broken_link(swarm):
    leader = swarm.leader()
    apart, other = sorted({"manager1", "manager2", "manager3"} - {leader})
    down = times_down(swarm, apart)

    with dropped(swarm, apart, leader):
        refusal = swarm.swarmlet("node", "ls", node=apart, fails=True)
        status = json.loads(
            swarm.swarmlet("status", "--format", "json", node=apart, fails=True).splitlines()[0]
        )

    assert f"The link between manager {apart} and the swarm's leader, {leader}" in refusal
    assert f"still followed by {other}" in refusal
    assert [each["Title"] for each in status["Problems"]] == [
        f"Manager {apart} cannot reach the leader, {leader}"
    ]
    assert times_down(swarm, apart) == down


@pytest.mark.slow
def test_a_relayed_worker_follows_a_change_of_the_leader(swarm):
    leader = swarm.leader()
    relayed, down = logged(swarm, WORKER, RELAYED), times_down(swarm, WORKER)
    with dropped(swarm, WORKER, leader):
        swarm.until(lambda: logged(swarm, WORKER, RELAYED) > relayed, "a relayed session")

        swarm.lab("kill", leader)
        swarm.use_live_manager()
        swarm.until(lambda: times_down(swarm, leader), "the old leader down")

        assert_answers(swarm)
    assert times_down(swarm, WORKER) == down
