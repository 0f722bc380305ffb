"""Certificates of real daemons: the root is rotated, they are renewed, removed nodes are shut out."""

import asyncio
import os
import random
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.exceptions import InvalidSignature

from swarmlet.api import pb
from swarmlet.api.errors import PermissionDenied
from swarmlet.api.ids import new_id
from swarmlet.api.v1 import ca_pb2_grpc
from swarmlet.ca.identity import FILE_NAME, Identity, new_key_and_csr
from swarmlet.ca.root import MANAGER_NAME, join_certificates, root_digest, split_certificates
from swarmlet.control.serving.grpc import call
from swarmlet.lab import cluster, example
from swarmlet.lab.client import NodeClient, result_or_raise
from swarmlet.lab.cluster import Lab
from swarmlet.lab.loadgen import LoadGenerator, Outcome
from swarmlet.transport.grpc_credentials import channel
from tests.e2e.labs import Commands, Daemons, running_lab
from tests.unit.ca.external_roots import ecdsa, pem_of, root_of, rsa_key

# Every command is a process of its own, which takes seconds on a busy machine.
pytestmark = pytest.mark.timeout(400)

RATE = 20.0
REPLICAS = 4


def certificates(state_dir: Path) -> list[x509.Certificate]:
    """What a daemon keeps beside its key: its own certificate, intermediates, the roots that it trusts."""
    kept = (state_dir / "certificates" / FILE_NAME).read_bytes()
    return split_certificates(kept[kept.index(b"-----BEGIN CERTIFICATE") :])


def roots(lab: Commands, name: str) -> str:
    found = certificates(Lab.load(lab.directory).layout.node(name).state_dir)
    return join_certificates([c for c in found[1:] if c.issuer == c.subject and is_self_signed(c)]).decode()


def is_self_signed(certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(certificate)
    except InvalidSignature:
        return False
    return True


def trusted(lab: Commands) -> str:
    return lab.swarmlet("swarm", "ca")


def task_ids(lab: Commands, service: str = "web") -> set[str]:
    return {task["ID"] for task in lab.tasks(service)}


@contextmanager
def load_on(lab: Commands) -> Iterator[Outcome]:
    """Requests to the published port of every node, while the test goes on."""
    urls = [
        f"http://{node.address}:{example.PUBLISHED_PORT}/" for node in Lab.load(lab.directory).layout.nodes
    ]
    ended = threading.Event()
    outcome = Outcome()

    async def run() -> None:
        async with LoadGenerator(urls, rate=RATE, timeout=20.0) as load:
            load.outcome = outcome
            await asyncio.to_thread(ended.wait)

    thread = threading.Thread(target=lambda: asyncio.run(run()))
    thread.start()
    try:
        yield outcome
    finally:
        ended.set()
        thread.join()


def state_of(lab: Commands, name: str) -> str:
    return next(str(n["Status"]) for n in lab.rows("node", "ls") if n["Hostname"] == name)


def warning_of(lab: Commands, *words: str) -> str:
    """What a command that succeeds says on standard error."""
    environment = {**os.environ, "SWARMLET_HOST": lab.host}
    done = subprocess.run(
        [*cluster.program(), *words], capture_output=True, text=True, env=environment, check=True, timeout=60
    )
    return done.stderr


def succeeds(lab: Commands, *words: str) -> bool:
    """Whether a command did what it should: a busy machine may not have answered it in time."""
    environment = {**os.environ, "SWARMLET_HOST": lab.host}
    program = [*cluster.program(), *words]
    return subprocess.run(program, capture_output=True, env=environment, timeout=90).returncode == 0


def join(lab: Commands, token: str, address: str) -> None:
    lab.until(lambda: succeeds(lab, "swarm", "join", "--token", token, address), "joined", timeout=120)


@pytest.fixture(scope="module")
def served() -> Iterator[Commands]:
    """Three managers and a worker with a web service on all of them."""
    with running_lab("--managers", "3", "--workers", "1") as lab:
        # However busy the machine: no node may be given up, and its tasks moved, for being slow.
        lab.swarmlet("swarm", "update", "--dispatcher-heartbeat", "10s")
        here = Lab.load(lab.directory)
        command = example.prepare("process", here.layout.directory)
        published = f"{example.PUBLISHED_PORT}:{example.TARGET_PORT}"
        lab.create("web", "--publish", published, *command, replicas=REPLICAS)
        yield lab


def test_the_root_is_rotated_under_load_without_losing_a_request_or_a_task(served: Commands) -> None:
    before, tasks = trusted(served), task_ids(served)

    with load_on(served) as outcome:
        output = served.swarmlet("swarm", "ca", "--rotate")

    after = trusted(served)
    assert after != before
    assert output.endswith(after)
    assert "desired root digest: sha256:" in output
    assert "rotated TLS certificates: 4/4 nodes" in output
    assert "rotated CA certificates: 4/4 nodes" in output
    assert outcome.total > 0
    assert outcome.failed == 0, outcome.reasons()
    assert task_ids(served) == tasks
    for node in served.rows("node", "ls"):
        assert node["TLSStatus"] == "Ready"
    for name in ("manager1", "manager2", "manager3", "worker1"):
        assert roots(served, name) == after


def test_a_root_rotation_survives_the_loss_of_the_leader_that_began_it(served: Commands) -> None:
    before, tasks = trusted(served), task_ids(served)
    leader = served.leader()
    bystander = "worker1"
    served.host = served.status()[next(n for n in served.status() if n not in (leader, bystander))]["host"]
    # Nobody is Down for so short a time, and has his tasks replaced.
    served.swarmlet("swarm", "update", "--dispatcher-heartbeat", "5s")
    # So that the rotation cannot be over before the leader is gone.
    served.lab("pause", bystander)

    served.swarmlet("swarm", "ca", "--rotate", "--detach")
    served.kill_daemon(leader)
    served.lab("resume", bystander)
    served.until(lambda: served.leader() != leader, "another leader")
    served.lab("start", leader)
    served.until(lambda: trusted(served) != before, "another root")

    served.until(
        lambda: all(node["TLSStatus"] == "Ready" for node in served.rows("node", "ls")), "all rotated"
    )
    assert task_ids(served) == tasks


def test_a_rotation_waits_for_a_node_that_is_down_and_lets_others_join(
    served: Commands, daemons: Daemons
) -> None:
    before = trusted(served)
    served.swarmlet("swarm", "update", "--dispatcher-heartbeat", "2s")
    served.kill_daemon("worker1")
    served.until(lambda: state_of(served, "worker1") == "Down", "the node down")

    served.swarmlet("swarm", "ca", "--rotate", "--detach")
    # With the token that is shown, on a machine that knows nothing yet.
    joined = daemons.ready("manager3")
    token = served.swarmlet("swarm", "join-token", "-q", "worker").strip()
    join(joined, token, Lab.load(served.directory).layout.node("manager2").cluster_address)

    assert "waiting for worker1 (down)" in warning_of(served, "swarm", "ca")
    assert trusted(served) == before
    tls = {node["Status"]: node["TLSStatus"] for node in served.rows("node", "ls")}
    assert tls["Down"] == "Needs Rotation"
    joined.swarmlet("swarm", "leave")
    served.lab("start", "worker1")
    served.until(lambda: state_of(served, "worker1") == "Ready", "the node back")
    served.swarmlet("swarm", "update", "--dispatcher-heartbeat", "10s")
    left = daemons.nodes["manager3"].name
    ids = [n["ID"] for n in served.rows("node", "ls") if n["Hostname"] == left and not n["ManagerStatus"]]
    served.until(lambda: succeeds(served, "node", "rm", ids[0]), "the one that left removed")
    served.until(lambda: trusted(served) != before, "another root once nobody is missing")


def test_a_rotation_to_a_custom_root_supersedes_the_running_rotation(
    served: Commands, short_tmp: Path
) -> None:
    served.until(lambda: len(task_ids(served)) == REPLICAS, "all replicas")
    tasks = task_ids(served)
    key = rsa_key(2048)
    certificate = short_tmp / "ca.pem"
    certificate.write_bytes(root_of(key))
    (short_tmp / "ca.key").write_bytes(pem_of(key))

    served.swarmlet("swarm", "ca", "--rotate", "--detach")
    served.swarmlet(
        *("swarm", "ca", "--rotate", "--quiet"),
        *("--ca-cert", str(certificate), "--ca-key", str(short_tmp / "ca.key")),
    )

    assert trusted(served).encode() == certificate.read_bytes()
    assert roots(served, "manager2").encode() == certificate.read_bytes()
    assert task_ids(served) == tasks


def test_a_removed_node_is_rejected_immediately_with_the_reason(served: Commands) -> None:
    node_id = next(n["ID"] for n in served.rows("node", "ls") if n["Hostname"] == "worker1")
    here = Lab.load(served.directory)
    old = Identity.load(here.layout.node("worker1").state_dir / "certificates")
    assert old is not None

    served.swarmlet("node", "rm", "--force", node_id)

    async def reason() -> str:
        async with NodeClient(here.layout.node("worker1").socket) as client:
            return (await client.info(timeout=10)).error

    async def renewal(address: str) -> None:
        async with channel(address, old, target=MANAGER_NAME) as made:
            request = pb.RenewCertificateRequest(csr_pem=new_key_and_csr()[1])
            await call(ca_pb2_grpc.CertificatesStub(made).Renew, request, timeout=10)

    served.until(lambda: asyncio.run(reason()) != "", "the node told")
    assert f"node {node_id} was removed from the swarm" in asyncio.run(reason())
    for name in ("manager1", "manager2", "manager3"):
        with pytest.raises(PermissionDenied, match=f"node {node_id} was removed from the swarm"):
            asyncio.run(renewal(here.layout.node(name).cluster_address))


@pytest.mark.slow
def test_certificates_are_renewed_before_expiry_without_disruption(daemons: Daemons) -> None:
    lives = ("--cert-expiry-min", "1s")
    first = daemons.ready("manager1", flags=lives)
    first.swarmlet("swarm", "init", "--cert-expiry", "30s")
    token = first.swarmlet("swarm", "join-token", "-q", "manager").strip()
    for name in ("manager2", "manager3"):
        joining = daemons.ready(name, flags=lives)
        join(joining, token, daemons.nodes["manager1"].cluster_address)
    first.swarmlet("swarm", "update", "--dispatcher-heartbeat", "10s")
    first.create("lasting", replicas=3)
    tasks, leader = task_ids(first, "lasting"), leader_of(first)

    def ends(name: str) -> datetime:
        return end_of_certificate(daemons, name)

    began = {name: ends(name) for name in daemons.nodes}
    first.until(lambda: datetime.now(UTC) > max(began.values()), "the first certificates at their end")
    first.create("written-afterwards")

    assert all(ends(name) > began[name] for name in daemons.nodes)
    assert task_ids(first, "lasting") == tasks
    assert leader_of(first) == leader
    # On a busy machine a restart may take longer than these certificates last.
    first.swarmlet("swarm", "update", "--cert-expiry", "1h")
    soon = datetime.now(UTC) + timedelta(minutes=10)
    first.until(lambda: min(map(ends, daemons.nodes)) > soon, "certificates that outlive a restart")
    # A connection that is made only now shows the newer certificate, and is shown one.
    daemons.kill("manager2")
    again = daemons.ready("manager2", flags=lives)
    again.until(lambda: succeeds(again, "node", "ls"), "the manager back")
    assert len(again.rows("node", "ls")) == 3
    again.swarmlet("service", "rm", "written-afterwards")


@pytest.mark.slow
def test_a_lone_manager_whose_certificate_expired_while_off_recovers_by_itself(
    daemons: Daemons,
) -> None:
    lives = ("--cert-expiry-min", "1s")
    node = daemons.ready("manager1", flags=lives)
    node.swarmlet("swarm", "init", "--cert-expiry", "10s")
    node.create("lasting")
    tasks = task_ids(node, "lasting")
    daemons.kill("manager1")
    node.until(lambda: datetime.now(UTC) > end_of_certificate(daemons, "manager1"), "it expired")

    daemons.ready("manager1", flags=lives)

    node.until(lambda: datetime.now(UTC) < end_of_certificate(daemons, "manager1"), "another certificate")
    # Returns when its task runs, which takes a session with the leader.
    node.create("written-afterwards")
    assert task_ids(node, "lasting") == tasks


def end_of_certificate(daemons: Daemons, name: str) -> datetime:
    return certificates(daemons.nodes[name].state_dir)[0].not_valid_after_utc


def leader_of(lab: Commands) -> str:
    return next(str(node["ID"]) for node in lab.rows("node", "ls") if node["ManagerStatus"] == "Leader")


def test_a_swarm_can_be_created_with_a_user_supplied_root_ca(daemons: Daemons, short_tmp: Path) -> None:
    key = ecdsa()
    certificate, key_file = short_tmp / "own.pem", short_tmp / "own.key"
    certificate.write_bytes(root_of(key))
    key_file.write_bytes(pem_of(ecdsa()))
    own = ("--ca-cert", str(certificate), "--ca-key", str(key_file))
    first = daemons.ready("manager1")

    refused = first.swarmlet("swarm", "init", *own, fails=True)
    key_file.write_bytes(pem_of(key))
    first.swarmlet("swarm", "init", *own)

    assert "the CA key does not belong to the CA certificate" in refused
    assert trusted(first).encode() == certificate.read_bytes()
    token = first.swarmlet("swarm", "join-token", "-q", "manager").strip()
    assert token.split("-")[2] == root_digest(certificate.read_bytes())
    second = daemons.ready("manager2")
    join(second, token, daemons.nodes["manager1"].cluster_address)
    assert len(second.rows("node", "ls")) == 2


async def write(socket: Path, times: int) -> None:
    """Changes the cluster object, so that there are entries in the managers' log."""
    async with NodeClient(socket) as client:
        for number in range(times):
            cluster = (
                await result_or_raise(client.control.GetCluster(pb.GetClusterRequest(), timeout=20))
            ).cluster
            cluster.spec.labels["written"] = str(number)
            request = pb.UpdateClusterRequest(
                operation_id=new_id(random.Random(number)), version=cluster.version.index, spec=cluster.spec
            )
            await result_or_raise(client.control.UpdateCluster(request, timeout=20))


def test_the_swarms_settings_are_updated(healthy_lab: Commands) -> None:
    output = healthy_lab.swarmlet("swarm", "update", "--snapshot-interval", "50", "--task-history-limit", "4")

    assert output == "Swarm updated.\n"
    assert "old snapshots are not kept" in healthy_lab.swarmlet(
        "swarm", "update", "--max-snapshots", "2", fails=True
    )
    assert healthy_lab.swarmlet("swarm", "update", "--max-snapshots", "0") == "Swarm updated.\n"
    here = Lab.load(healthy_lab.directory)
    snapshots = [node.state_dir / "raft" / "snapshot" for node in here.layout.nodes]
    asyncio.run(write(here.live_managers()[0].socket, 60))
    healthy_lab.until(lambda: all(path.exists() for path in snapshots), "a snapshot on every manager")
    healthy_lab.swarmlet("swarm", "update", "--snapshot-interval", "10000", "--task-history-limit", "5")
