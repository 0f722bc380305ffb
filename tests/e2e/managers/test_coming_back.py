"""Swarms that were off for long, or whose clocks were wrong, come back by themselves; lost nodes do not."""

import asyncio
import shutil
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from functools import partial

import grpc
import pytest

from swarmlet.api import pb
from swarmlet.api.v1.ca_pb2_grpc import CertificatesStub
from swarmlet.ca.identity import Identity
from swarmlet.ca.root import MANAGER_NAME, split_certificates
from swarmlet.rules.nodes.renewal_grace import reported_expiry
from swarmlet.transport import bootstrap
from swarmlet.transport.grpc_credentials import channel
from swarmlet.transport.tls import client_context
from tests.e2e.fake_clocks import MANAGERS, WITH_WORKERS, HostCommands, Hosts
from tests.e2e.fake_clocks import hosts as hosts
from tests.released import sources

RIGHT, HOUR, DAY = timedelta(0), timedelta(hours=1), timedelta(days=1)
TALKER = ("none", "sh", "-c", "echo hello from $NODE; exec sleep 3600")
slow = pytest.mark.slow


def serving(hosts: Hosts, names, *flags: str, build=None) -> HostCommands:
    """A swarm with a task on each node, and one that needs a label of the last node."""
    first = hosts.form(names, *flags, build=build)
    run = first.swarmlet if build is None else partial(sources.run_client, build, first.host)
    run("node", "update", "--label-add", "disk=ssd", names[-1])
    create = ("service", "create", "-d", "--no-resolve-image", "--restart-delay", "0s", "--name")
    run(*create, "web", "--mode", "global", "--env", "NODE={{.Node.Hostname}}", *TALKER)
    run(*create, "db", "--constraint", "node.labels.disk==ssd", *TALKER)
    until_serving(hosts, names)
    return first


def until_serving(hosts: Hosts, names) -> None:
    """Waits for more than the stored state, which outlives a power cut: each node must answer a call."""
    first = hosts.on(names[0])

    def all_answer() -> bool:
        try:
            logs = first.swarmlet("service", "logs", "web", errors=True)
        except AssertionError:
            return False
        return all(f"hello from {name}" in logs for name in names)

    for name in names:
        on = hosts.on(name)
        on.until(lambda on=on: "Session Transport" in on.swarmlet("system", "info"), f"a session of {name}")
    hosts.until_ready(names)
    first.until(all_answer, "logs from all nodes")
    first.until(
        lambda: (first.replicas("web"), first.replicas("db")) == (f"{len(names)}/{len(names)}", "1/1"),
        "tasks",
    )


def members(first: HostCommands) -> dict[str, tuple]:
    nodes = first.nodes("manager1")
    return {node.id: (node.description.hostname, node.spec.role, dict(node.spec.labels)) for node in nodes}


def restart(hosts: Hosts, names, offset: timedelta) -> None:
    hosts.power_off(*names)
    hosts.set_clock(offset, *names)
    hosts.boot(*names)


def expiry(hosts: Hosts, name: str) -> timedelta:
    """The clock's offset at which the node's certificate expires."""
    pem = (hosts.nodes[name].state_dir / "certificates" / "identity.pem").read_bytes()
    return split_certificates(pem)[0].not_valid_after_utc - datetime.now(UTC)


def until_renewed(hosts: Hosts, names, offset: timedelta) -> None:
    HostCommands.until(lambda: all(expiry(hosts, name) > offset + 80 * DAY for name in names), "renewals")


def until_warned(hosts: Hosts, name: str, words: str) -> str:
    on = hosts.on(name)
    return on.until(lambda: words in (said := on.swarmlet("system", "info", errors=True)) and said, words)


def expire_alone(hosts: Hosts, name: str, others) -> timedelta:
    """Lets the others run while the node is off and its certificate expires. Returns the clocks' offset."""
    hosts.power_off(name)
    hosts.set_clock(60 * DAY, *others)
    until_renewed(hosts, others, 60 * DAY)
    offset = expiry(hosts, name) - timedelta(seconds=15)
    hosts.set_clock(offset, *others, name)
    first = hosts.on(others[0])
    first.until(
        lambda: any(node.HasField("renewal_grace") for node in first.nodes(others[0])), "a recorded expiry"
    )
    return offset


@pytest.mark.parametrize(
    "names",
    [
        pytest.param((*MANAGERS[:2], "worker1"), id="mixed"),
        pytest.param(MANAGERS, id="managers", marks=slow),
        pytest.param(WITH_WORKERS, id="workers", marks=slow),
    ],
)
def test_a_swarm_that_was_off_for_400_days_serves_again(hosts, names):
    first = serving(hosts, names)
    before = members(first)

    restart(hosts, names, 400 * DAY)

    until_serving(hosts, names)
    assert members(first) == before


@slow
@pytest.mark.parametrize("older", ["", "worker1", "manager1"])
def test_a_worker_that_was_promoted_while_it_was_off_gets_the_unlock_key(hosts, older, tmp_path):
    sources.extract(sources.LAST_RELEASE, tmp_path / "released", "swarmlet")
    builds = {older: tmp_path / "released"}
    # A swarm of the present feature level would refuse to promote an older node.
    first = hosts.form(["manager1", "worker1"], build=builds[older] if older else None)
    hosts.power_off("worker1")
    first.swarmlet("swarm", "update", "--autolock=true")
    first.swarmlet("node", "update", "--role", "manager", "worker1")
    key = first.swarmlet("swarm", "unlock-key", "-q")
    hosts.power_off("manager1")
    hosts.set_clock(400 * DAY, "manager1", "worker1")
    hosts.boot("manager1", build=builds.get("manager1"))
    first.swarmlet("swarm", "unlock", stdin=key)

    hosts.boot("worker1", build=builds.get("worker1"))

    first.until(lambda: "Reachable" in first.swarmlet("node", "ls"), "a second manager", timeout=120)
    assert "sealed again" not in hosts.log("worker1"), "its keys were on disk without the lock"
    hosts.power_off("worker1")
    hosts.boot("worker1", build=builds.get("worker1"))
    hosts.on("worker1").swarmlet("swarm", "unlock", stdin=key)


@slow
def test_locked_managers_that_were_off_for_400_days_need_only_the_key(hosts):
    names = (*MANAGERS, "worker1")
    first = serving(hosts, names, "--autolock")
    key = first.swarmlet("swarm", "unlock-key", "-q")

    # Twice: the certificates that they have signed themselves are locked too.
    for days in (400, 800):
        restart(hosts, names, days * DAY)
        for name in MANAGERS:
            hosts.on(name).swarmlet("swarm", "unlock", stdin=key)
        until_serving(hosts, names)


@slow
@pytest.mark.parametrize("names", [MANAGERS, WITH_WORKERS], ids=["managers", "workers"])
def test_an_expired_swarm_of_the_last_release_recovers_with_the_current_release(hosts, names, tmp_path):
    sources.extract(sources.LAST_RELEASE, tmp_path / "released", "swarmlet")
    before = members(serving(hosts, names, build=tmp_path / "released"))

    restart(hosts, names, 400 * DAY)

    until_serving(hosts, names)
    assert members(hosts.on(names[0])) == before


@slow
def test_an_expired_swarm_recovers_even_if_release_0_6_booted_first(hosts, tmp_path):
    sources.extract("c7be2a5a", released := tmp_path / "released", "swarmlet")
    first = serving(hosts, WITH_WORKERS, build=released)
    hosts.power_off(*WITH_WORKERS)
    hosts.set_clock(400 * DAY, *WITH_WORKERS)
    hosts.boot(*WITH_WORKERS, build=released)
    first.until(
        lambda: sum("has expired" in node.status.message for node in first.nodes("manager1")) == 2,
        "refused workers",
        timeout=120,
    )

    restart(hosts, WITH_WORKERS, 400 * DAY)

    until_serving(hosts, WITH_WORKERS)


@slow
def test_a_refused_worker_of_release_0_6_still_renews_once(hosts, tmp_path):
    sources.extract("c7be2a5a", released := tmp_path / "released", "swarmlet")
    hosts.form(["manager1", "worker1"], build=released)
    restart(hosts, ["manager1"], RIGHT)

    hosts.set_clock(80 * DAY, "manager1", "worker1")

    until_renewed(hosts, ["worker1"], 80 * DAY)
    identity = Identity.load(hosts.nodes["worker1"].state_dir / "certificates")
    assert identity.not_before == identity.signed_at - HOUR, "that release counts its age from this"


@slow
def test_a_worker_that_expired_while_the_swarm_ran_needs_a_token(hosts):
    first = serving(hosts, WITH_WORKERS)
    before = members(first)
    offset = expire_alone(hosts, "worker2", WITH_WORKERS[:2])

    hosts.boot("worker2")
    assert "with a join token" in until_warned(hosts, "worker2", "away for too long")
    hosts.power_off("worker2")
    restart(hosts, WITH_WORKERS[:2], offset + 400 * DAY)
    hosts.set_clock(offset + 400 * DAY, "worker2")
    hosts.boot("worker2")
    until_warned(hosts, "worker2", "away for too long")

    assert "again, with its role and labels" in hosts.join("worker2", "manager1")
    until_serving(hosts, WITH_WORKERS)
    assert members(first) == before
    assert "already part of a swarm" in hosts.join("worker2", "manager1", fails=True)


@slow
def test_a_manager_whose_certificate_expired_rejoins_unless_it_was_removed(hosts):
    first = serving(hosts, MANAGERS)
    offset = expire_alone(hosts, "manager3", MANAGERS[:2])
    hosts.boot("manager3")
    until_serving(hosts, MANAGERS)

    hosts.power_off("manager3")
    first.until(lambda: "Unreachable" in first.swarmlet("node", "ls"), "the loss noticed")
    first.swarmlet("node", "demote", "manager3")
    first.until(lambda: "Unreachable" not in first.swarmlet("node", "ls"), "the vote removed")
    first.swarmlet("node", "rm", "--force", "manager3")
    hosts.set_clock(offset + 400 * DAY, "manager3")
    restart(hosts, MANAGERS[:2], offset + 400 * DAY)
    hosts.boot("manager3")

    until_warned(hosts, "manager3", "removed")
    assert len(members(first)) == 2


@slow
def test_removed_and_foreign_nodes_and_old_disks_cannot_join_a_recovered_swarm(hosts, tmp_path):
    first = hosts.form(WITH_WORKERS)
    state = hosts.nodes["worker1"].state_dir / "certificates"
    shutil.copytree(state, tmp_path / "old")
    hosts.power_off("worker2")
    first.swarmlet("node", "rm", "--force", "worker2")
    hosts.set_clock(20 * DAY, "manager1", "worker1")
    until_renewed(hosts, ["worker1"], 20 * DAY)
    later = datetime.now(UTC) + 100 * DAY
    first.until(lambda: min(map(reported_expiry, first.nodes("manager1"))) > later, "reported renewals")
    hosts.power_off("manager1", "worker1")
    shutil.copytree(tmp_path / "old", state, dirs_exist_ok=True)
    hosts.set_clock(400 * DAY, *hosts.nodes)

    hosts.boot(*WITH_WORKERS)

    for name, reason in (("worker1", "has had a newer certificate"), ("worker2", "was removed")):
        until_warned(hosts, name, reason)
        assert reason in hosts.join(name, "manager1", fails=True)
    hosts.form(["manager2"])
    assert "already part of a swarm" in hosts.join("worker1", "manager2", fails=True)
    hosts.on("worker2").swarmlet("swarm", "leave", "--force")
    hosts.join("worker2", "manager1")
    hosts.until_ready(["manager1", "worker2"])


@slow
def test_an_expired_certificate_allows_nothing_but_its_renewal(hosts):
    """The swarm is made in the past, so that the certificate has expired for this process too."""
    hosts.set_clock(-400 * DAY, "manager1", "worker1")
    hosts.form(["manager1", "worker1"])
    hosts.power_off("worker1")
    restart(hosts, ["manager1"], RIGHT)
    expired = Identity.load(hosts.nodes["worker1"].state_dir / "certificates")
    manager = hosts.nodes["manager1"]

    async def is_served(identity: Identity) -> tuple[bool, bool]:
        """Over gRPC, and on the port for streams."""
        async with channel(manager.cluster_address, identity, target=MANAGER_NAME) as connection:
            with pytest.raises(grpc.aio.AioRpcError) as answer:
                await CertificatesStub(connection).Renew(pb.RenewCertificateRequest(), timeout=20)
        context = client_context(identity, "http/1.1")
        reader, writer = await asyncio.open_connection(
            manager.address, 2378, ssl=context, server_hostname=MANAGER_NAME
        )
        line = b""
        with suppress(OSError), closing(writer):
            writer.write(b"GET /v1/root-certificate HTTP/1.1\r\nHost: swarm\r\n\r\n")
            line = await reader.readline()
        return answer.value.code() == grpc.StatusCode.INVALID_ARGUMENT, bool(line)

    renewed, _ = asyncio.run(bootstrap.renew(manager.cluster_address, expired, timeout_seconds=30))

    assert asyncio.run(is_served(expired)) == (False, False)
    assert asyncio.run(is_served(renewed)) == (True, True)


@slow
@pytest.mark.parametrize(
    ("names", "behind"), [(MANAGERS, 2 * HOUR), (WITH_WORKERS, DAY)], ids=["hours", "day"]
)
def test_a_node_whose_clock_is_behind_still_rejoins_the_swarm(hosts, names, behind):
    serving(hosts, names)
    hosts.power_off(names[2])
    restart(hosts, names[:2], 20 * DAY)
    until_renewed(hosts, names[:2], 20 * DAY)

    hosts.set_clock(20 * DAY - behind, names[2])
    hosts.boot(names[2])

    until_serving(hosts, names)


@slow
def test_a_swarm_that_was_made_while_the_clocks_were_ahead_survives_a_restart(hosts):
    hosts.set_clock(9 * HOUR, *MANAGERS)
    serving(hosts, MANAGERS)

    restart(hosts, MANAGERS, RIGHT)

    until_serving(hosts, MANAGERS)


@slow
def test_a_join_tolerates_a_fast_leader_clock_but_reports_a_large_skew(hosts):
    hosts.form(["manager1"])
    hosts.set_clock(DAY, "manager1")
    hosts.set_clock(-2 * DAY, "worker2")
    hosts.boot("worker1", "worker2")

    hosts.join("worker1", "manager1")
    assert "clocks" in hosts.join("worker2", "manager1", fails=True)

    hosts.set_clock(RIGHT, "manager1")
    hosts.until_ready(["manager1", "worker1"])


@slow
@pytest.mark.parametrize("names", [MANAGERS, WITH_WORKERS], ids=["managers", "workers"])
def test_a_clock_step_past_expiry_renews_certificates_without_a_restart(hosts, names):
    first = serving(hosts, names)
    tasks = {task["ID"] for task in first.tasks("web")}

    hosts.set_clock(100 * DAY, *names)

    until_renewed(hosts, names, 100 * DAY)
    until_serving(hosts, names)
    assert {task["ID"] for task in first.tasks("web")} == tasks
    restart(hosts, names, 100 * DAY)
    until_serving(hosts, names)


@slow
def test_a_worker_renews_over_its_session_when_no_handshake_could_succeed(hosts):
    hosts.form(["manager1", "worker1"])
    before = expiry(hosts, "worker1")
    hosts.set_clock(DAY, "manager1")

    # By its clock, the manager's certificate has expired too.
    hosts.set_clock(200 * DAY, "worker1")

    HostCommands.until(lambda: expiry(hosts, "worker1") > before + DAY / 2, "a renewal")


@slow
def test_a_manager_that_boots_in_1970_signs_nothing_and_reports_its_clock(hosts):
    serving(hosts, ["manager1"])
    hosts.power_off("manager1")
    hosts.set_year_1970("manager1")

    hosts.boot("manager1")

    hosts.on("manager1").swarmlet("node", "update", "--label-add", "leads=yes", "manager1")
    until_warned(hosts, "manager1", "the clock of this machine shows 1970")
    assert expiry(hosts, "manager1") > 80 * DAY
    hosts.set_clock(400 * DAY, "manager1")
    until_serving(hosts, ["manager1"])
