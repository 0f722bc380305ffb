"""A node that becomes a manager, or stops being one."""

import asyncio
import errno
import itertools
import os
import random
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest.mock import AsyncMock, Mock

import grpc
import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError, Unavailable
from swarmlet.api.wire import UNLOCK_KEY_NOT_STORED
from swarmlet.node import swarm
from swarmlet.node.config import DaemonConfig
from swarmlet.node.daemon import Daemon
from swarmlet.node.lifecycle import Node
from swarmlet.node.manager.manager import Manager
from swarmlet.node.role import RoleFollower
from swarmlet.node.state.directory import StateDir
from swarmlet.node.state.keystore import KeyStore
from swarmlet.node.swarm import SwarmNode
from swarmlet.raft.state import RaftSettings
from swarmlet.util.task_set import cancel
from tests.freeport import free_port
from tests.unit.node.state_directories import a_state_directory


async def test_a_raft_join_is_retried_even_if_the_managers_own_log_lists_it_as_a_member(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(swarm, "RETRY_SECONDS", 0)
    responses = [Unavailable("it could not be brought up to date"), None]
    manager = cast(Manager, SimpleNamespace(is_member=False))

    async def try_join(_: Manager) -> None:
        manager.is_member = True  # type: ignore[misc]
        if (response := responses.pop(0)) is not None:
            raise response

    node = cast(SwarmNode, SimpleNamespace(manager=manager, _try_join=try_join, _note_role_failure=Mock()))
    await SwarmNode._join_group(node, manager)

    assert responses == []


async def test_a_manager_whose_ports_are_in_use_leaves_nothing_behind(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    done: list[str] = []

    class TakenPorts:
        sign_own_certificate = None
        raft = SimpleNamespace(core=SimpleNamespace(last_index=1))

        def __init__(self, **_: object) -> None:
            done.append("made")

        async def start(self) -> None:
            raise FailedPrecondition("cannot listen on 10.0.0.1:2377")

        async def stop(self) -> None:
            done.append("stopped")

    monkeypatch.setattr("swarmlet.node.manager.manager.Manager", TakenPorts)
    parts = ("_config", "_state", "keystore", "identity", "_now", "_rng")
    node = SimpleNamespace(
        manager=None,
        membership=SimpleNamespace(advertise_addr=""),
        _renewer=AsyncMock(),
        _referrals=AsyncMock(),
        agent=Mock(),
        **dict.fromkeys(parts),
    )

    with pytest.raises(FailedPrecondition):
        await SwarmNode._start_manager(cast(SwarmNode, node))

    assert done == ["made", "stopped"]
    assert node.manager is None


async def test_a_manager_that_leaves_does_not_join_again_while_its_tasks_end(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    begun: list[str] = []

    async def done(*_: object) -> None:
        return

    async def begin() -> None:
        begun.append("manager")

    monkeypatch.setattr("swarmlet.node.manager.membership.leave_group", done)
    role = RoleFollower(
        certified=lambda: pb.NODE_ROLE_MANAGER,
        has_manager=lambda: node.manager is not None,
        renew=done,
        begin_manager=begin,
    )
    raft = SimpleNamespace(members=["a", "b", "c"], core=SimpleNamespace(was_superseded=False))
    manager = SimpleNamespace(address="a", raft=raft, run=done, stop=done)
    node = SimpleNamespace(
        manager=manager,
        membership=SimpleNamespace(managers=()),
        keystore=SimpleNamespace(end_manager=lambda *, keep_aside: None),
        _renewer=SimpleNamespace(any_manager=None),
        _role=role,
        _tasks={asyncio.create_task(role.run(), name="role")},
    )

    await SwarmNode.leave_group(cast(SwarmNode, node))
    await SwarmNode._run_manager(cast(SwarmNode, node), cast(Manager, manager))
    for _ in range(20):
        await asyncio.sleep(0)

    assert begun == []


async def test_stopping_a_node_waits_for_a_manager_that_is_already_stopping() -> None:
    ports = {2377, 2378}

    async def done(*_: object) -> None:
        return

    async def stop() -> None:
        while ports:
            await asyncio.sleep(0)
            ports.pop()

    manager = cast(Manager, SimpleNamespace(run=done, stop=stop))
    part = SimpleNamespace(stop=done, close=done)
    node = SimpleNamespace(
        manager=manager,
        network=part,
        agent=part,
        _link=part,
        _role=SimpleNamespace(changing=asyncio.Lock()),
        _runtime=part,
    )
    node._tasks = {asyncio.create_task(SwarmNode._run_manager(cast(SwarmNode, node), manager))}
    while node.manager is not None:  # noqa: ASYNC110
        await asyncio.sleep(0)

    await SwarmNode.stop(cast(SwarmNode, node))

    assert not ports


@pytest.mark.parametrize("full_at", range(1, 4))
async def test_moving_a_superseded_raft_log_aside_is_retried_on_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, full_at: int
) -> None:
    monkeypatch.setattr(swarm, "RETRY_SECONDS", 0)
    a_state_directory(tmp_path)
    state = StateDir(tmp_path)
    keystore, _ = KeyStore.open(state, "one")
    log = (state.raft / "journal").read_bytes()
    sync, calls = os.fsync, itertools.count(1)

    def sync_unless_full(descriptor: int) -> None:
        if next(calls) == full_at:
            raise OSError(errno.ENOSPC, "No space left on device")
        sync(descriptor)

    async def done() -> None:
        return

    raft = SimpleNamespace(core=SimpleNamespace(was_superseded=True, last_index=9))
    manager = cast(Manager, SimpleNamespace(run=done, stop=done, raft=raft))
    reported: list[str] = []
    role = SimpleNamespace(changing=asyncio.Lock(), manager_ended=lambda: reported.append("ended"))
    monkeypatch.setattr(os, "fsync", sync_unless_full)

    await SwarmNode._run_manager(cast(SwarmNode, SimpleNamespace(keystore=keystore, _role=role)), manager)

    assert reported == ["ended"]
    assert not state.raft.exists()
    assert (tmp_path / "raft.before" / "journal").read_bytes() == log
    assert (tmp_path / "raft.before" / "keys").exists()
    assert next(calls) > full_at
    state.close()


@asynccontextmanager
async def running(state_dir: Path, port: int) -> AsyncIterator[Node]:
    """Runs a daemon whose manager, once it is out of the group, takes long to ask the others about that."""
    config = DaemonConfig(
        state_dir=state_dir,
        socket=state_dir.with_suffix(".sock"),
        docker_socket="none",
        dashboard_addr="none",
        runtime="process",
        listen_addr=f"127.0.0.1:{port}",
        advertise_addr=f"127.0.0.1:{port}",
        raft=RaftSettings(heartbeat_seconds=0.2, election_seconds_min=1.5, election_seconds_max=3.0),
    )
    daemon = Daemon(config, rng=random.Random())
    await daemon.start()
    try:
        yield daemon.node
    finally:
        await daemon.stop()


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


@pytest.mark.integration
async def test_a_removed_manager_keeps_its_state_if_only_another_group_has_called_it_a_worker(
    tmp_path: Path,
) -> None:
    async with running(tmp_path / "b", free_port()) as other:
        async with running(tmp_path / "a", free_port()) as leader:
            made = await leader.init(pb.SwarmInitRequest())
            await other.join(
                pb.SwarmJoinRequest(remote_address=made.join_address, token=made.manager_join_token)
            )
            await until(lambda: other.swarm.is_connected)
        await until(lambda: other.swarm.manager.raft.leader is None)

        # As from a leader that was restored from a backup in which this node is a worker.
        other.swarm._session_changed(pb.SessionInfo(node=pb.Node(spec=pb.NodeSpec(role=pb.NODE_ROLE_WORKER))))

        assert not other.swarm._is_demoted(other.swarm.manager)


@pytest.mark.integration
@pytest.mark.parametrize("is_recreated", [False, True])
async def test_a_removed_manager_discards_its_state_unless_the_swarm_was_recreated_without_it(
    tmp_path: Path, is_recreated: bool
) -> None:
    port = free_port()
    async with running(tmp_path / "a", free_port()) as leader, AsyncExitStack() as second:
        other = await second.enter_async_context(running(tmp_path / "b", port))
        made = await leader.init(pb.SwarmInitRequest())
        join = pb.SwarmJoinRequest(remote_address=made.join_address, token=made.manager_join_token)
        node_id = (await other.join(join)).node_id
        await until(lambda: other.swarm.is_connected)
        if is_recreated:
            await second.aclose()
            await leader.init(pb.SwarmInitRequest(force_new_cluster=True))
        else:
            node = (await leader.control().get_node(pb.GetNodeRequest(reference=node_id))).node
            spec = pb.NodeSpec(role=pb.NODE_ROLE_WORKER)
            await leader.control().update_node(
                pb.UpdateNodeRequest(node_id=node_id, version=node.version.index, spec=spec)
            )
            await until(lambda: node_id not in leader.swarm.manager.raft.core.members)

        await leader.control().remove_node(pb.RemoveNodeRequest(node_id=node_id, force=True))
        if is_recreated:
            other = await second.enter_async_context(running(tmp_path / "b", port))
        await until(
            lambda: other.swarm.error and not any(t.get_name() == "agent" for t in other.swarm._tasks)
        )

        assert other.swarm.manager is None
        assert bool(list(tmp_path.glob("b/raft*/journal"))) == is_recreated


@pytest.mark.integration
async def test_a_manager_that_gets_a_workers_certificate_stops(tmp_path: Path, monkeypatch) -> None:
    """It has missed its removal from the Raft group, and nobody lets a worker connect to hear of it."""
    async with running(tmp_path / "a", free_port()) as leader, running(tmp_path / "b", free_port()) as other:
        made = await leader.init(pb.SwarmInitRequest())
        join = pb.SwarmJoinRequest(remote_address=made.join_address, token=made.manager_join_token)
        node_id = (await other.join(join)).node_id
        await until(lambda: other.swarm.is_connected)
        monkeypatch.setattr(other.swarm.manager.raft.core, "_on_removed", lambda *_: None)
        monkeypatch.setattr(other.swarm.manager.raft.core, "_campaign", lambda: None)
        node = (await leader.control().get_node(pb.GetNodeRequest(reference=node_id))).node
        spec = pb.NodeSpec(role=pb.NODE_ROLE_WORKER)
        await leader.control().update_node(
            pb.UpdateNodeRequest(node_id=node_id, version=node.version.index, spec=spec)
        )
        await until(lambda: node_id not in leader.swarm.manager.raft.core.members)

        await other.swarm._renewer.renew()

        await until(lambda: not (tmp_path / "b" / "raft").exists())
        assert not (tmp_path / "b" / "raft.before").exists()


def test_a_superseded_groups_log_is_not_overwritten_by_the_empty_log_of_a_restart(tmp_path: Path) -> None:
    with closing(StateDir(tmp_path)) as state:
        for content, is_superseded in ((b"last changes", True), (b"", False)):
            state.raft.mkdir()
            (state.raft / "journal").write_bytes(content)
            state.forget_raft(keep_aside=is_superseded)

    assert [path.name for path in tmp_path.glob("raft*")] == ["raft.before"]
    assert (tmp_path / "raft.before" / "journal").read_bytes() == b"last changes"


@pytest.mark.integration
async def test_a_stream_to_the_leader_outlasts_the_renewal_of_a_certificate(
    tmp_path: Path, monkeypatch
) -> None:
    async with running(tmp_path / "a", free_port()) as leader, running(tmp_path / "b", free_port()) as other:
        made = await leader.init(pb.SwarmInitRequest())
        await other.join(pb.SwarmJoinRequest(remote_address=made.join_address, token=made.manager_join_token))
        spec = pb.ServiceSpec(name="web", mode={"replicated": {"replicas": 0}})
        spec.task_template.container_spec.image = "registry.invalid/web:1"
        await other.control().create_service(pb.CreateServiceRequest(spec=spec))
        request = pb.ServiceLogsRequest(reference="web", options=pb.LogOptions(follow=True, stdout=True))

        async def follow():
            return [response async for response in other.control().service_logs(request)]

        following = asyncio.create_task(follow())
        calls = other.swarm.manager._to_leader[1]._active_calls
        await until(lambda: any(isinstance(call, grpc.aio.UnaryStreamCall) for call in calls))
        (stream,) = (call for call in calls if isinstance(call, grpc.aio.UnaryStreamCall))
        monkeypatch.setattr("swarmlet.node.manager.manager.FORWARD_SECONDS", 0.3)

        await other.swarm._renewer.renew()
        other.swarm.manager._leader_channel(other.swarm.manager.raft.leader)

        with pytest.raises(TimeoutError):
            await asyncio.wait_for(asyncio.shield(stream.code()), 1)
        await cancel(following)


@pytest.mark.integration
async def test_a_superseded_manager_that_restarts_with_its_certificate_keeps_its_old_log(
    tmp_path: Path, monkeypatch
) -> None:
    port, aside = free_port(), tmp_path / "b" / "raft.before"
    async with running(tmp_path / "a", free_port()) as leader:
        made = await leader.init(pb.SwarmInitRequest())
        async with running(tmp_path / "b", port) as other:
            token = made.manager_join_token
            await other.join(pb.SwarmJoinRequest(remote_address=made.join_address, token=token))
        await leader.init(pb.SwarmInitRequest(force_new_cluster=True))
        monkeypatch.setattr(SwarmNode, "_prepare_role", AsyncMock(side_effect=OSError))
        async with running(tmp_path / "b", port):
            await until(aside.exists)
        old_files = {path.name: path.read_bytes() for path in aside.iterdir()}
        # The session tells of the new group before the leader refuses the join.
        monkeypatch.setattr(SwarmNode, "_try_join", AsyncMock(side_effect=SwarmletError("no response")))

        async with running(tmp_path / "b", port) as other:
            await until(lambda: other.swarm.manager is None and not aside.with_name("raft").exists())

        assert {path.name: path.read_bytes() for path in aside.iterdir()} == old_files


@pytest.mark.integration
async def test_a_manager_warns_until_it_has_stored_a_new_unlock_key(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("swarmlet.node.security.autolock.RETRY_SECONDS", 0.01)
    async with running(tmp_path / "a", free_port()) as node:
        await node.init(pb.SwarmInitRequest(auto_lock=True))

        def warns() -> bool:
            info = pb.SwarmInfoResponse()
            node.swarm.fill_info(info)
            return UNLOCK_KEY_NOT_STORED in info.warnings

        assert not warns()
        with monkeypatch.context() as full_disk:
            write = Mock(side_effect=OSError("No space left on device"))
            full_disk.setattr("swarmlet.node.state.keys.replace_file", write)
            version = node.swarm.manager.store.view.cluster().version.index
            await node.control().update_cluster(
                pb.UpdateClusterRequest(version=version, rotate_unlock_key=True)
            )
            await until(lambda: write.called)

            assert warns()
        await until(lambda: not warns())
