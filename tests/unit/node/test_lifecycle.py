"""A node's life cycle: failures, runtime changes, and cancelled init, join and leave requests."""

import asyncio
import random
import threading
import weakref
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import grpc
import pytest
from structlog.testing import capture_logs

from swarmlet.api import pb
from swarmlet.api.errors import Unavailable
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.ca.identity import Identity
from swarmlet.node import joining, lifecycle
from swarmlet.node.config import DaemonConfig
from swarmlet.node.host.networks import NodeNetwork
from swarmlet.node.manager.quorum_warnings import manager_leave_warning
from swarmlet.node.state.directory import Membership, RuntimeChoice, StateDir
from swarmlet.node.swarm import SwarmNode
from swarmlet.raft.node import RaftNode
from swarmlet.runtime.process.runtime import ProcessRuntime
from tests.builders import make_store
from tests.freeport import free_port
from tests.mockengine import mock_engine
from tests.unit.ca.builders import Cluster
from tests.unit.runtime.builders import make_task
from tests.unit.runtime.processes import is_running, pid_of, started


def make_node(config):
    state = StateDir(config.state_dir)
    node = lifecycle.Node(config, state, rng=random.Random(1))
    weakref.finalize(node, state.close)
    return node


async def test_a_node_runs_until_it_is_stopped_or_fails(tmp_path: Path) -> None:
    config = DaemonConfig(state_dir=tmp_path / "state", socket=tmp_path / "socket")
    node, stopped = make_node(config), asyncio.Event()
    running = asyncio.create_task(node.until(stopped))
    await asyncio.sleep(0)
    assert not running.done()

    stopped.set()
    await running
    node._failure.set_exception(Unavailable("the disk is full"))

    with pytest.raises(Unavailable, match="the disk is full"):
        await node.until(asyncio.Event())
    await node.stop()


async def test_leave_completes_even_if_its_caller_is_cancelled(tmp_path: Path) -> None:
    config = DaemonConfig(state_dir=tmp_path / "state", socket=tmp_path / "socket")
    node = make_node(config)
    ending, ended = asyncio.Event(), asyncio.Event()

    async def leave(*, force: bool) -> list[str]:
        ending.set()
        await ended.wait()
        return []

    async def done() -> str:
        return ""

    node.swarm = cast(SwarmNode, SimpleNamespace(manager=None, leave=leave, stop=done))
    leaving = asyncio.create_task(node.leave(pb.SwarmLeaveRequest()))
    await ending.wait()

    leaving.cancel()
    await asyncio.wait([leaving])
    ended.set()

    async with node._busy:
        assert node.swarm is None
    await node.stop()


async def test_a_locked_manager_that_leaves_removes_the_swarms_networks_from_the_kernel(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = DaemonConfig(state_dir=tmp_path / "state", socket=tmp_path / "socket")
    node = make_node(config)
    node._locked = Membership("one", "cluster", "10.0.0.1:2377", ("10.0.0.1:2377",))
    done: list[str] = []

    class TheRuntime:
        name = "process"

        async def leftovers(self) -> list[str]:
            return ["task"]

        async def remove_leftover(self, task_id: str) -> None:
            done.append(f"removed {task_id}")

        async def close(self) -> None:
            done.append("closed runtime")

    async def make_runtime(_: Membership) -> TheRuntime:
        return TheRuntime()

    def noting(word: str) -> Callable[[NodeNetwork], Awaitable[None]]:
        async def act(network: NodeNetwork) -> None:
            done.append(f"{word} of {network.node_id}")

        return act

    monkeypatch.setattr(node, "_make_runtime", make_runtime)
    for word in ("start", "clear", "close"):
        monkeypatch.setattr(NodeNetwork, word, noting(word))

    await node.leave(pb.SwarmLeaveRequest(force=True))

    assert done == ["start of one", "removed task", "clear of one", "close of one", "closed runtime"]
    assert node.info().local_node_state == pb.LOCAL_NODE_STATE_INACTIVE
    await node.stop()


async def test_containers_are_stopped_when_a_node_switches_to_the_process_runtime(tmp_path: Path) -> None:
    labels = {"com.docker.swarm.task.id": "task1", "com.docker.swarm.task.name": "web.1.task1"}
    containers = [{"Id": "c1", "State": "running", "Names": ["/web.1.task1"], "Labels": labels}]
    state = {"Status": "running", "Running": True, "Pid": 1, "ExitCode": 0}
    with mock_engine(tmp_path / "d.sock") as engine:
        engine.answers["GET /containers/json"] = lambda request: request.say(200, containers)
        engine.answers["GET /containers/c1/json"] = lambda request: request.say(200, {"State": state})
        for call in ("POST /containers/c1/stop", "DELETE /containers/c1"):
            engine.answers[call] = lambda request: request.say(204, b"")
        node = a_node_that_ran("docker", tmp_path, runtime="process", docker_host=engine.url)

        for _ in range(2):
            runtime = await node._make_runtime(HERE)
            await runtime.close()

        assert runtime.name == "process"
        stop, *removals = (call for call in engine.asked if not call.startswith("GET"))
        assert stop == "POST /v1.41/containers/c1/stop"
        # The sweep for stray containers runs at the same time, and may repeat the removal.
        assert set(removals) == {"DELETE /v1.41/containers/c1?v=True&link=False&force=True"}
    await node.stop()


async def test_a_switch_to_the_process_runtime_only_warns_if_the_engine_is_unreachable(
    tmp_path: Path,
) -> None:
    address = f"unix://{tmp_path}/none.sock"
    node = a_node_that_ran("docker", tmp_path, runtime="process", docker_host=address)

    with capture_logs() as logs:
        runtime = await node._make_runtime(HERE)

    assert runtime.name == "process"
    assert [address in log["error"] for log in logs if log["log_level"] == "warning"] == [True]
    await runtime.close()
    await node.stop()


async def test_processes_are_stopped_when_a_node_switches_to_the_docker_runtime(tmp_path: Path) -> None:
    node = a_node_that_ran("process", tmp_path, runtime="docker", docker_host=f"unix://{tmp_path}/d.sock")
    before = ProcessRuntime(
        tmp_path / "state/worker/processes", owner=HERE.node_id, hostname="host1", environment={}
    )
    pid = pid_of(await started(before, make_task("task1", "sleep", "60")))
    await before.close()

    runtime = await node._make_runtime(HERE)

    assert runtime.name == "docker"
    assert not is_running(pid)
    await runtime.close()
    await node.stop()


HERE = Membership("one", "cluster", "127.0.0.1:2377", ("127.0.0.1:2377",))


def a_node_that_ran(before: str, directory: Path, **now: Any) -> lifecycle.Node:
    config = DaemonConfig(state_dir=directory / "state", socket=directory / "socket", **now)
    node = make_node(config)
    node._state.save_runtime(RuntimeChoice(before, "it was asked for"))
    return node


@pytest.mark.parametrize("given_up_while", ["stopping", "writing"])
async def test_force_new_cluster_completes_even_if_its_caller_is_cancelled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, given_up_while: str
) -> None:
    config = DaemonConfig(state_dir=tmp_path / "state", socket=tmp_path / "socket")
    node = make_node(config)
    loop, may_go_on = asyncio.get_running_loop(), threading.Event()
    begun = {"stopping": asyncio.Event(), "writing": asyncio.Event()}
    done: list[str] = []

    def write(*_: object, **__: object) -> None:
        loop.call_soon_threadsafe(begun["writing"].set)
        may_go_on.wait()
        done.append("written")

    async def enter(_identity: object, membership: Membership, _keystore: object) -> None:
        done.append(f"begun with {membership.managers}")

    async def stop() -> None:
        begun["stopping"].set()
        await asyncio.sleep(0.01)
        done.append("stopped")

    node.swarm = cast(
        SwarmNode,
        SimpleNamespace(
            manager=SimpleNamespace(raft=None, store=make_store()),
            membership=Membership("one", "cluster", "10.0.0.1:2377", ("10.0.0.1:2377", "10.0.0.2:2377")),
            identity=None,
            keystore=SimpleNamespace(keys=SimpleNamespace(ring=None)),
            stop=stop,
        ),
    )
    monkeypatch.setattr("swarmlet.node.backup.recovery.make_group_of_one", write)
    monkeypatch.setattr("swarmlet.node.manager.quorum_warnings.lone_manager_warnings", lambda _: [])
    monkeypatch.setattr(node, "_enter_swarm", enter)
    making = asyncio.create_task(node.init(pb.SwarmInitRequest(force_new_cluster=True)))
    await begun[given_up_while].wait()

    making.cancel()
    loop.call_later(0.01, may_go_on.set)
    await asyncio.wait([making])

    async with node._busy:
        assert done == ["stopped", "written", "begun with ('10.0.0.1:2377',)"]
    await node.stop()


async def test_a_joining_manager_saves_its_membership_before_it_becomes_a_voter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    at_the_vote = []

    async def join_as_manager() -> None:
        at_the_vote.append(node._state.membership())

    node = a_node_that_joins(tmp_path, monkeypatch, join_as_manager)
    await node.join(pb.SwarmJoinRequest(remote_address="10.0.0.1:2377"))

    assert [membership and membership.node_id for membership in at_the_vote] == ["n1"]
    joining.withdraw.assert_not_called()
    await node.stop()


async def test_a_join_that_cannot_save_its_membership_is_undone(tmp_path, monkeypatch):
    node = a_node_that_joins(tmp_path, monkeypatch, AsyncMock())
    monkeypatch.setattr(StateDir, "save_membership", Mock(side_effect=OSError("No space left on device")))

    with pytest.raises(OSError, match="No space left"):
        await node.join(pb.SwarmJoinRequest(remote_address="10.0.0.1:2377"))

    assert node.swarm is None
    joining.withdraw.assert_called_once()
    await node.stop()


@pytest.mark.parametrize("others", [(), ("10.0.0.2:2377",)])
async def test_a_locked_manager_that_leaves_warns_if_it_is_still_a_raft_voter(tmp_path, monkeypatch, others):
    node = make_node(DaemonConfig(state_dir=tmp_path / "state", socket=tmp_path / "socket"))
    node._locked = Membership("one", "cluster", "10.0.0.1:2377", ("10.0.0.1:2377", *others))
    monkeypatch.setattr(node, "_make_runtime", AsyncMock())
    monkeypatch.setattr(lifecycle, "clear_host", AsyncMock())

    response = await node.leave(pb.SwarmLeaveRequest(force=True))

    assert ["Demote and remove node one" in warning for warning in response.warnings] == [True] * len(others)
    await node.stop()


async def test_a_manager_whose_raft_join_fails_ends_up_in_no_swarm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def join_as_manager() -> None:
        raise Unavailable("the leader cannot reach the new manager")

    node = a_node_that_joins(tmp_path, monkeypatch, join_as_manager)
    with pytest.raises(Unavailable, match="cannot reach the new manager"):
        await node.join(pb.SwarmJoinRequest(remote_address="10.0.0.1:2377"))

    assert node.swarm is None
    assert node._state.membership() is None
    await node.stop()


async def test_a_join_that_is_cancelled_twice_still_stops_what_it_has_started(tmp_path, monkeypatch):
    """First its deadline passes, and then its client hangs up."""
    starting, stopping, may_stop, stopped = (asyncio.Event() for _ in range(4))

    async def start(_, **__):
        starting.set()
        await asyncio.Future()

    async def stop(_):
        stopping.set()
        await may_stop.wait()
        stopped.set()

    node = a_node_that_joins(tmp_path, monkeypatch, asyncio.Event().wait)
    monkeypatch.delattr(node, "_enter_swarm")
    monkeypatch.setattr(
        lifecycle,
        "SwarmNode",
        type("Node", (), {"__init__": lambda *_, **__: None, "start": start, "stop": stop}),
    )
    attempt = asyncio.create_task(node.join(pb.SwarmJoinRequest(remote_address="10.0.0.1:2377")))
    for reached in (starting, stopping):
        await reached.wait()
        attempt.cancel()
    may_stop.set()

    await asyncio.wait([attempt])
    assert (attempt.cancelled(), stopped.is_set(), node._state.membership()) == (True, True, None)
    await node.stop()


@pytest.mark.integration
@pytest.mark.parametrize("turns", range(6))
async def test_an_init_that_is_cancelled_while_it_opens_its_port_frees_the_port(tmp_path, monkeypatch, turns):
    address = f"127.0.0.1:{free_port()}"
    config = DaemonConfig(
        state_dir=tmp_path / "state", socket=tmp_path / "socket", listen_addr=address, runtime="process"
    )
    node = make_node(config)
    request = pb.SwarmInitRequest(advertise_addr=address)
    make_server, servers = grpc.aio.server, []

    def cancel_after(turns):
        if turns:
            asyncio.get_running_loop().call_soon(cancel_after, turns - 1)
        else:
            first.cancel()

    def server(**options):
        # Kept, since the garbage collector might free the port by chance.
        servers.append(made := make_server(**options))
        if len(servers) == 1:
            cancel_after(turns)
        return made

    monkeypatch.setattr(grpc.aio, "server", server)
    first = asyncio.create_task(node.init(request))
    await asyncio.wait([first])

    try:
        assert first.cancelled()
        assert (await node.init(request)).node_id
    finally:
        await node.stop()


def test_a_manager_that_still_waits_to_be_accepted_may_leave_without_harm() -> None:
    waiting = cast(RaftNode, SimpleNamespace(members=[]))

    warning = manager_leave_warning(waiting, str)

    assert "not accepted it yet" in warning
    assert "quorum" not in warning


def a_node_that_joins(
    directory: Path, monkeypatch: pytest.MonkeyPatch, join_as_manager: Callable[[], Awaitable[None]]
) -> lifecycle.Node:
    """It gets a manager's certificate. `join_as_manager` stands for the managers' part."""
    config = DaemonConfig(
        state_dir=directory / "state", socket=directory / "socket", advertise_addr="10.0.0.2"
    )
    node = make_node(config)

    async def certified(*_: object, **__: object) -> tuple[Identity, pb.IssueCertificateResponse]:
        return Cluster().manager("n1"), pb.IssueCertificateResponse(
            manager_addresses=["10.0.0.1:2377"], feature_level=FEATURE_LEVEL
        )

    async def decide(_: DaemonConfig) -> RuntimeChoice:
        return RuntimeChoice("process", "it was asked for")

    async def done() -> str:
        return ""

    async def enter(identity: Identity, membership: Membership, _keystore: object) -> SwarmNode:
        entered = SimpleNamespace(
            identity=identity,
            membership=membership,
            manager=object(),
            join_as_manager=join_as_manager,
            leave=AsyncMock(),
            stop=done,
        )
        node.swarm = cast(SwarmNode, entered)
        return node.swarm

    monkeypatch.setattr(joining, "join", certified)
    monkeypatch.setattr(joining, "withdraw", AsyncMock())
    monkeypatch.setattr(lifecycle, "decide", decide)
    monkeypatch.setattr(node, "_enter_swarm", enter)
    return node


@pytest.mark.parametrize(("flag", "expected"), [("", "renamed"), ("given", "given")])
async def test_a_node_follows_hostname_changes_unless_it_has_a_configured_name(
    tmp_path, monkeypatch, flag, expected
):
    node = a_node_that_ran("process", tmp_path, runtime="process", hostname=flag)
    runtime = await node._make_runtime(HERE)

    monkeypatch.setattr("socket.gethostname", lambda: "renamed")

    description = await runtime.describe()
    await runtime.close()
    await node.stop()
    assert description.hostname == expected


@pytest.mark.integration
@pytest.mark.parametrize("is_removable", [True, False])
async def test_leaving_stops_a_task_with_its_signal_and_warns_if_it_cannot_be_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_removable: bool
) -> None:
    address, note = f"127.0.0.1:{free_port()}", tmp_path / "note"
    config = DaemonConfig(
        state_dir=tmp_path / "state", socket=tmp_path / "s", listen_addr=address, runtime="process"
    )
    node = make_node(config)
    script = f"trap 'echo clean >{note}; exit' TERM; : >{note}; sleep 100 & wait"
    container = {"image": "sh", "command": ["sh", "-c", script]}
    if not is_removable:
        monkeypatch.setattr(ProcessRuntime, "forget", AsyncMock(side_effect=OSError("read-only file system")))
        monkeypatch.setattr("swarmlet.node.swarm.REMOVAL_STALL_SECONDS", 0.1)
    try:
        await node.init(pb.SwarmInitRequest(advertise_addr=address))
        spec = pb.ServiceSpec(name="db", task_template={"container_spec": container})
        await node.control().create_service(pb.CreateServiceRequest(spec=spec))
        while not note.exists():  # noqa: ASYNC110
            await asyncio.sleep(0.02)

        response = await node.leave(pb.SwarmLeaveRequest(force=True))
    finally:
        await node.stop()

    assert note.read_text() == "clean\n"
    assert any("were not removed" in warning for warning in response.warnings) != is_removable
