"""Managers join, leave, change address and fail in a running swarm. Real daemons, in one lab."""

import asyncio
import contextlib
import itertools
import json
import os
import re
import subprocess
import threading
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace

import pytest

from swarmlet.api import pb
from swarmlet.api.v1.control_pb2_grpc import ControlStub, LocalSwarmStub
from swarmlet.lab import cluster, layout, processes
from swarmlet.lab.loadgen import LoadGenerator
from swarmlet.node.state.directory import StateDir
from swarmlet.transport.ttrpc.blocking import CallFailed
from tests.e2e.labs import Commands, Daemons, running_lab, web_command

pytestmark = pytest.mark.timeout(300)

ALL = ("manager1", "manager2", "manager3", "worker1", "worker2")
MANAGERS = ALL[:3]
ROLE_CONFLICTS = (
    "loss of quorum",
    "the last manager",
    "not a swarm manager",
    "does not have a leader",
    "out of sequence",
    "another command has demoted it",
)
"""How a promotion or demotion may fail beside others."""


@pytest.fixture(scope="module")
def group() -> Iterator[Commands]:
    """Three managers and two workers; each test leaves three managers, whoever they are."""
    with running_lab("--managers", "3", "--workers", "2") as commands:
        commands.create("web", "--publish", "18090:8000", *web_command(8000), replicas=5)
        yield commands


async def test_role_changes_under_load_disturb_no_task(group: Commands) -> None:
    before = _web_tasks(group)
    urls = [f"http://{node['address']}:18090/" for node in group.status().values()]
    leader = await asyncio.to_thread(group.leader)
    follower = next(name for name in MANAGERS if name != leader)

    def change_roles() -> None:
        group.swarmlet("node", "promote", "worker1", "worker2")
        _until_managers(group, ALL, ask="worker1")
        group.swarmlet("node", "demote", follower, node="worker1")
        _until_managers(group, set(ALL) - {follower}, ask="worker1")
        group.swarmlet("node", "demote", leader, node="worker1")
        _until_managers(group, set(ALL) - {follower, leader}, ask="worker1")
        group.swarmlet("node", "promote", leader, follower, node="worker1")
        _until_managers(group, ALL, ask=follower)
        group.swarmlet("node", "demote", "worker1", "worker2", node=follower)
        _until_managers(group, MANAGERS, ask=follower)

    async with LoadGenerator(urls, rate=50) as load:
        await asyncio.to_thread(change_roles)

    assert load.outcome.failed == 0, load.outcome.examples
    assert load.outcome.ok > 50
    assert _web_tasks(group) == before


def test_concurrent_promotions_and_demotions_converge_to_the_desired_roles(group: Commands) -> None:
    requested = [
        (manager, verb, node)
        for verb, node in (
            ("promote", "worker1"),
            ("promote", "worker2"),
            ("demote", "manager1"),
            ("demote", "manager2"),
            ("demote", "manager3"),
            ("promote", "manager1"),
        )
        for manager in MANAGERS[:2]
    ]

    with _writing(group, "manager3") as written, ThreadPoolExecutor(len(requested)) as pool:
        outcomes = list(pool.map(lambda words: _tried(group, *words), requested))

    group.until(lambda: _is_as_desired(group), "the group as wanted")
    someone = _a_manager(group)
    assert set(written) <= set(group.swarmlet("service", "ls", "--format", "{{.Name}}", node=someone).split())
    group.swarmlet("node", "promote", *MANAGERS, node=someone)
    _until_managers(group, {*MANAGERS, *_wanted_managers(group, someone)}, ask=someone)
    group.swarmlet("node", "demote", "worker1", "worker2", node="manager1")
    _until_managers(group, MANAGERS, ask="manager1")
    # Checked last, so that a failure leaves the other tests their managers.
    for words, (status, output) in zip(requested, outcomes, strict=True):
        assert status == 0 or re.search("|".join(ROLE_CONFLICTS), output), (words, output)


@pytest.mark.slow
def test_a_manager_learns_of_its_demotion_although_all_managers_in_its_log_are_gone(group: Commands) -> None:
    away, *others = MANAGERS
    group.lab("kill", away)
    group.until(lambda: _is_manager(group, others[0]), "a leader of the others")
    group.until(lambda: _is_unreachable(group, away, others[0]), f"{away} unreachable")
    group.swarmlet("node", "demote", away, node=others[0])
    group.swarmlet("node", "promote", "worker1", node=others[0])
    group.until(lambda: _is_manager(group, "worker1"), "worker1 a manager")
    group.until(lambda: "worker1" in _voters(group, others[0]), "worker1 with a vote")
    group.swarmlet("node", "demote", *others, node="worker1")
    group.until(lambda: _voters(group, "worker1") == {"worker1"}, "worker1 the only manager")
    # As if it had run meanwhile: its agent would have followed the leader, although its log did not.
    with contextlib.closing(StateDir(layout.load(group.directory).node(away).state_dir)) as state:
        state.save_membership(replace(state.membership(), managers=(_address(group, "worker1"),)))

    group.lab("start", away)

    group.until(lambda: not _info(group, away).control_available, f"{away} no manager")
    group.swarmlet("node", "promote", *MANAGERS, node="worker1")
    _until_managers(group, {*MANAGERS, "worker1"}, ask="worker1")
    group.swarmlet("node", "demote", "worker1", node=away)
    _until_managers(group, MANAGERS, ask=away)


def test_a_manager_can_leave_as_soon_as_it_has_been_demoted(group: Commands) -> None:
    ask = group.leader()
    leaving = next(name for name in MANAGERS if name != ask)
    group.swarmlet("node", "demote", leaving, node=ask)

    assert "Node left the swarm" in group.swarmlet("swarm", "leave", node=leaving)

    group.swarmlet("node", "rm", "--force", leaving, node=ask)
    _join_again(group, leaving, ask)


def test_a_lost_manager_is_demoted_and_removed_and_notified_when_it_returns(group: Commands) -> None:
    lost = next(name for name in MANAGERS if name != group.leader())
    ask, other = (name for name in MANAGERS if name != lost)
    group.lab("kill", lost)
    group.until(lambda: _is_unreachable(group, lost, ask), f"{lost} unreachable")

    for force in ((), ("--force",)):
        output = group.swarmlet("node", "rm", *force, lost, node=ask, fails=True)
        assert "is a member of the raft cluster. It must be demoted to worker before removal" in output
    output = group.swarmlet("node", "demote", other, node=ask, fails=True)
    assert "this would result in a loss of quorum" in output and lost in output and "--force" in output
    output = group.swarmlet("swarm", "leave", node=ask, fails=True)
    assert "leaves 1 managers out of 3" in output and "--force" in output
    group.swarmlet("node", "demote", lost, node=ask)
    group.until(lambda: _down_and_no_manager(group, lost, ask), f"{lost} out of the group")
    group.swarmlet("node", "rm", lost, node=ask)
    group.lab("start", lost)

    group.until(lambda: "it was removed" in _info(group, lost).error, "it told so")
    output = group.swarmlet("node", "ls", node=lost, fails=True)
    assert "it was removed" in output and "swarmlet swarm leave --force" in output and "join" in output
    assert "was removed from the swarm" in group.lab("logs", lost)
    _join_again(group, lost, ask)


@pytest.mark.slow
def test_a_manager_demoted_while_off_returns_as_a_worker_at_any_address(
    group: Commands,
) -> None:
    lost = next(name for name in MANAGERS if name != group.leader())
    ask = next(name for name in MANAGERS if name != lost)
    network = _address(group, ask).rpartition(".")[0]

    for elsewhere in ((), ("--address", f"{network}.104")):
        group.lab("kill", lost)
        group.swarmlet("node", "demote", lost, node=ask)
        group.until(lambda: _down_and_no_manager(group, lost, ask), f"{lost} out of the group")
        group.lab("start", lost, *elsewhere)

        group.until(lambda: not _info(group, lost).control_available, f"{lost} no manager")
        group.until(lambda: _node(group, lost, ask).status.state == pb.NODE_STATE_READY, f"{lost} ready")
        group.swarmlet("node", "promote", lost, node=ask)
        _until_managers(group, MANAGERS, ask=ask)


@pytest.mark.slow
def test_a_manager_rejoins_after_all_others_were_replaced_while_it_was_off(group: Commands) -> None:
    off = next(name for name in MANAGERS if name != group.leader())
    replaced = [name for name in MANAGERS if name != off]
    group.lab("kill", off)
    # As if it had been lost before it was told that it is a manager itself.
    notes = group.directory / off / "state/node.json"
    known = json.loads(notes.read_text())
    known["managers"] = [address for address in known["managers"] if address != known["advertise_addr"]]
    notes.write_text(json.dumps(known))
    group.swarmlet("node", "promote", "worker1", "worker2", node=replaced[0])
    group.until(lambda: _voters(group, replaced[0]) == {*ALL} - {off}, "the new managers")
    for name in replaced:
        group.swarmlet("node", "demote", name, node="worker1")
        group.until(lambda name=name: not _info(group, name).control_available, f"{name} no manager")  # type: ignore[misc]

    group.lab("start", off)

    _until_managers(group, {off, "worker1", "worker2"}, ask="worker1")
    group.swarmlet("node", "promote", *replaced, node=off)
    _until_managers(group, ALL, ask=off)
    group.swarmlet("node", "demote", "worker1", "worker2", node=off)
    _until_managers(group, MANAGERS, ask=off)


@pytest.mark.slow
def test_a_manager_that_leaves_without_quorum_warns_that_it_remains_a_voter(group: Commands) -> None:
    leaves, *others = MANAGERS
    group.lab("kill", *others)

    (warning,) = _warnings_of_leaving(group, leaves)

    assert warning.startswith("this manager left without giving up its vote")
    assert "as one of 3, permanently unreachable" in warning
    for name in others:
        group.lab("start", name)
    ask = others[0]
    group.until(lambda: _is_manager(group, ask), "a leader of those that stay")
    group.swarmlet("node", "demote", leaves, node=ask)
    group.until(lambda: _down_and_no_manager(group, leaves, ask), f"{leaves} out of the group")
    group.swarmlet("node", "rm", leaves, node=ask)
    _join_again(group, leaves, ask)


def test_a_leader_that_leaves_hands_over_and_is_removed_from_raft(group: Commands) -> None:
    leader = group.leader()
    other, third = (name for name in MANAGERS if name != leader)
    output = group.swarmlet("swarm", "leave", node=leader, fails=True)
    assert "participating as a manager" in output and "--force" in output
    assert "node demote" in output and "inaccessible" not in output

    assert _warnings_of_leaving(group, leader) == []

    assert _members(group, other) == {other, third}
    group.until(lambda: _down_and_no_manager(group, leader, other), f"{leader} down")
    group.swarmlet("node", "rm", leader, node=other)
    _join_again(group, leader, other)


@pytest.mark.slow
def test_an_unreachable_manager_fails_to_join_and_is_no_raft_member(
    group: Commands, daemons: Daemons
) -> None:
    token = group.swarmlet("swarm", "join-token", "-q", "manager", node="manager1").strip()
    joiner = daemons.ready("manager1")
    nowhere = f"{daemons.nodes['manager1'].address}:9"

    words = ("swarm", "join", "--advertise-addr", nowhere, "--token", token)
    output = joiner.swarmlet(*words, _address(group, "manager1"), fails=True)

    assert f"cannot reach the new manager at {nowhere}" in output
    assert "Swarm: inactive" in joiner.swarmlet("system", "info")
    assert _members(group, "manager1") == set(MANAGERS)


@pytest.mark.slow
def test_managers_with_new_addresses_are_found_even_if_only_one_keeps_its_address(group: Commands) -> None:
    leader = group.leader()
    stays, moves = (name for name in MANAGERS if name != leader)
    network = _address(group, leader).rpartition(".")[0]

    group.lab("kill", leader)
    group.lab("start", leader, "--address", f"{network}.101")

    _until_at(group, leader, f"{network}.101", ask=stays)
    group.lab("kill", leader, moves)
    for name, number in ((leader, 102), (moves, 103)):
        group.lab("start", name, "--address", f"{network}.{number}")
    _until_at(group, leader, f"{network}.102", ask=stays)
    _until_at(group, moves, f"{network}.103", ask=leader)
    moved = {f"{network}.102:2377", f"{network}.103:2377"}
    group.until(
        lambda: moved < {manager.address for manager in _info(group, "worker1").managers},
        "the new addresses on a worker",
    )
    group.create("after-moving", "none", "sleep", "3600")
    _until_managers(group, MANAGERS, ask=stays)


@pytest.mark.slow
def test_joining_nodes_and_workers_are_notified_of_a_lost_quorum(group: Commands, daemons: Daemons) -> None:
    token = group.swarmlet("swarm", "join-token", "-q", "worker", node="manager1").strip()
    joiner = daemons.ready("manager1")
    group.lab("kill", "manager2", "manager3")

    output = joiner.swarmlet("swarm", "join", "--token", token, _address(group, "manager1"), fails=True)

    assert "The swarm does not have a leader." in output
    assert "2 of 3 managers are unreachable (manager2 at 127." in output
    assert "--force-new-cluster" in output and "on manager manager1" in output
    group.until(lambda: bool(_info(group, "worker1").warnings), "the worker's own word")
    assert "Its tasks keep running" in group.swarmlet("node", "ls", node="worker1", fails=True)
    assert "2 of 3 managers are unreachable" in _info(group, "manager1").warnings[0]
    for name in ("manager2", "manager3"):
        group.lab("start", name)
    _until_managers(group, MANAGERS, ask="manager1")
    joiner.swarmlet("swarm", "join", "--token", token, _address(group, "manager1"))


# ---- the group as somebody sees it


def _nodes(group: Commands, ask: str) -> list[pb.Node]:
    response = ControlStub(group.channel(ask)).ListNodes(pb.ListNodesRequest(), timeout=20)
    return list(response.nodes)


def _info(group: Commands, name: str) -> pb.SwarmInfoResponse:
    return LocalSwarmStub(group.channel(name)).Info(pb.SwarmInfoRequest(), timeout=20)


def _warnings_of_leaving(group: Commands, name: str) -> list[str]:
    request = pb.SwarmLeaveRequest(force=True)
    return list(LocalSwarmStub(group.channel(name)).Leave(request, timeout=60).warnings)


def _is_as_desired(group: Commands) -> bool:
    """By the word of one that is a manager now; it may cease to be one while it is asked."""
    try:
        someone = _a_manager(group)
        return _voters(group, someone) == _wanted_managers(group, someone)
    except CallFailed:
        return False


def _members(group: Commands, ask: str) -> set[str]:
    """Those that have a vote, whether or not they can be reached at the moment."""
    return {node.description.hostname for node in _nodes(group, ask) if node.HasField("manager_status")}


def _voters(group: Commands, ask: str) -> set[str]:
    reachable = pb.REACHABILITY_REACHABLE
    return {
        node.description.hostname
        for node in _nodes(group, ask)
        if node.HasField("manager_status") and node.manager_status.reachability == reachable
    }


def _wanted_managers(group: Commands, ask: str) -> set[str]:
    nodes = _nodes(group, ask)
    return {node.description.hostname for node in nodes if node.spec.role == pb.NODE_ROLE_MANAGER}


def _until_managers(group: Commands, names: Iterable[str], *, ask: str) -> None:
    """All of them vote, nobody else does, and each of them answers itself."""
    desired = set(names)

    def is_so() -> bool:
        return desired == {name for name in ALL if _is_manager(group, name)} == _voters(group, ask)

    group.until(is_so, f"managers {sorted(desired)}", timeout=90)


def _is_manager(group: Commands, name: str) -> bool:
    info = _info(group, name)
    return info.control_available and bool(info.leader_id)


def _a_manager(group: Commands) -> str:
    return group.until(
        lambda: next((name for name in ALL if _is_manager(group, name)), ""), "a manager that knows who leads"
    )


def _node(group: Commands, name: str, ask: str) -> pb.Node:
    return next(node for node in _nodes(group, ask) if node.description.hostname == name)


def _is_unreachable(group: Commands, name: str, ask: str) -> bool:
    return _node(group, name, ask).manager_status.reachability == pb.REACHABILITY_UNREACHABLE


def _down_and_no_manager(group: Commands, name: str, ask: str) -> bool:
    node = _node(group, name, ask)
    return node.status.state == pb.NODE_STATE_DOWN and not node.HasField("manager_status")


def _address(group: Commands, name: str) -> str:
    return layout.load(group.directory).node(name).cluster_address


def _until_at(group: Commands, name: str, address: str, *, ask: str) -> None:
    def is_there() -> bool:
        node = _node(group, name, ask)
        return (
            node.manager_status.addr == f"{address}:2377"
            and node.manager_status.reachability == pb.REACHABILITY_REACHABLE
            and node.status.addr == address
        )

    group.until(is_there, f"{name} at {address}", timeout=90)


def _join_again(group: Commands, name: str, ask: str) -> None:
    if _info(group, name).node_id:
        group.swarmlet("swarm", "leave", "--force", node=name)
    token = group.swarmlet("swarm", "join-token", "-q", "manager", node=ask).strip()
    group.swarmlet("swarm", "join", "--token", token, _address(group, ask), node=name)
    made = layout.load(group.directory)
    made.node(name).node_id = _info(group, name).node_id
    made.save()
    _until_managers(group, MANAGERS, ask=ask)


def _web_tasks(group: Commands) -> tuple[set[str], frozenset[int]]:
    """Ids of the tasks, and the processes that they are."""
    ids = group.swarmlet("service", "ps", "-q", "--filter", "desired-state=running", "web", node="manager1")
    of_lab = processes.marked(layout.lab_marker(group.directory))
    return set(ids.split()), processes.marked(b"SWARMLET_SERVICE_NAME=web") & of_lab


def _tried(group: Commands, node: str, *words: str) -> tuple[int, str]:
    """Status and words of `swarmlet node ...`, however it ends."""
    done = subprocess.run(
        [*cluster.program(), "node", *words],
        capture_output=True,
        text=True,
        env={**os.environ, "SWARMLET_HOST": f"unix://{group.directory / node / 'swarmlet.sock'}"},
        timeout=90,
        check=False,
    )
    return done.returncode, done.stdout + done.stderr


@contextmanager
def _writing(group: Commands, node: str) -> Iterator[list[str]]:
    """Somebody creates services on `node` all the time; the names of those acknowledged."""
    written: list[str] = []
    is_over = threading.Event()

    def write() -> None:
        control = ControlStub(group.channel(node))
        for number in itertools.count():
            if is_over.is_set():
                return
            spec = pb.ServiceSpec(name=f"written{number}")
            spec.mode.replicated.replicas = 0
            spec.task_template.container_spec.image = "none"
            with contextlib.suppress(CallFailed):
                control.CreateService(pb.CreateServiceRequest(spec=spec), timeout=20)
                written.append(spec.name)
            is_over.wait(0.1)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        yield written
    finally:
        is_over.set()
        writer.join()
