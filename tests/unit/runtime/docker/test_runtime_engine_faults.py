"""Restarts and faults of a node's engine that need more than one disturbed request."""

import asyncio
from copy import deepcopy
from datetime import timedelta
from types import SimpleNamespace
from unittest import mock

import pytest

from swarmlet.api import networks, pb
from swarmlet.api.errors import NotLeader
from swarmlet.node import stopping
from swarmlet.runtime.docker.api.engine import CALLS_MAX
from swarmlet.runtime.docker.images.pulls import STALL_TIMEOUT_SECONDS
from swarmlet.runtime.docker.volumes import unnamed_volumes
from tests.builders import a_network
from tests.fake_engine.engine import DOWNLOADS_MAX, Refusal, Request
from tests.fake_engine.layers import Layer
from tests.fake_engine.node import SECRETS, node, on_a_node

__all__ = ["node"]

RUNNING, SHUTDOWN, FAILED = pb.TASK_STATE_RUNNING, pb.TASK_STATE_SHUTDOWN, pb.TASK_STATE_FAILED
HOUR_NS = 3600 * 10**9
HEALTH = {"test": ["CMD", "check"], "start_period_ns": 10**9}


def an_attachable(name, network_id):
    return a_network(name, id=network_id, attachable=True, driver_configuration={"name": "overlay"})


def network_ids(node):
    return {
        name: made["Labels"][networks.ENGINE_NETWORK_LABEL] for name, made in node.engine.networks.items()
    }


@on_a_node
async def test_a_network_removed_while_the_daemon_was_down_is_removed_from_the_engine(node):
    kept = {"kept": an_attachable("back", "kept")}
    node.runtime.guests.offer(kept | {"old": an_attachable("front", "old")})
    assert await node.until(lambda: len(node.engine.networks) == 2)
    node.crash()
    await node.sleep(1)

    node.runtime.guests.offer(kept)

    assert await node.until(lambda: network_ids(node) == {"back": "kept"})


@on_a_node
async def test_a_new_network_takes_the_name_of_a_leftover_network(node):
    await node.runtime.networks.keep(an_attachable("front", "old"))

    await node.run(networks=[an_attachable("front", "new")])

    assert network_ids(node) == {"front": "new"}


@on_a_node
async def test_a_prepared_task_gets_its_secrets_again_after_a_reboot(node):
    task = await node.run(desired=pb.TASK_STATE_READY, secrets=SECRETS)

    node.reboot()
    node.desire(task, RUNNING)

    assert await node.until(lambda: node.program(task).runs)


@on_a_node
async def test_an_adopted_task_is_watched_while_its_predecessor_stops(node):
    mounts = [{"type": pb.MOUNT_TYPE_VOLUME, "source": "data", "target": "/data"}]
    old = await node.run(mounts=mounts, stop_grace_period_ns=HOUR_NS, stop_seconds=600)
    new = await node.run(mounts=mounts)
    node.desire(old, SHUTDOWN)
    await node.sleep(1)
    node.crash()
    await node.sleep(5)

    node.engine.exit(node.program(new).container, 1)

    assert await node.until(lambda: node.state(new) == FAILED)


@on_a_node
async def test_a_stop_continues_after_a_restart_of_both_the_daemon_and_the_engine(node):
    task = await node.run(stop_grace_period_ns=60 * 10**9, stop_seconds=600)
    node.desire(task, SHUTDOWN)
    await node.sleep(40)

    node.engine.restart(1)
    node.crash()

    assert await node.until(lambda: node.statuses[task.id].killed_after_grace)
    (signalled_at, _), (killed_at, _) = node.program(task).signals
    assert killed_at - signalled_at == pytest.approx(60, abs=0.1)


@on_a_node
async def test_a_task_that_fails_while_its_program_runs_gets_its_grace_period_first(node):
    async def expose(*_):
        raise OSError("address in use")

    node.agent._network.expose = expose

    task = node.add(stop_seconds=5)

    assert await node.until(lambda: node.state(task) == FAILED)
    assert (node.program(task).signal_names, node.program(task).runs) == (["SIGTERM"], False)


@on_a_node
async def test_a_node_that_leaves_waits_for_a_long_grace_period(node):
    task = await node.run(stop_grace_period_ns=HOUR_NS, stop_seconds=600)
    await node.agent.stop()

    assert await node.agent.remove_all_tasks(stall_seconds=30) == 0
    assert node.program(task).signal_names == ["SIGTERM"] and not node.leftovers()


@pytest.mark.parametrize("stop_seconds", [20, 29, 59])
@on_a_node
async def test_a_node_that_leaves_waits_for_the_removal_of_a_task_that_has_just_stopped(node, stop_seconds):
    async def serve(request):
        await asyncio.sleep(2 * (request.method == "DELETE"))
        return await node.engine.serve(request)

    await node.run(stop_grace_period_ns=HOUR_NS, stop_seconds=stop_seconds)
    node.transport.serve = serve
    await node.agent.stop()

    assert await node.agent.remove_all_tasks(stall_seconds=30) == 0


@pytest.mark.parametrize("stop_seconds", [20, 50])
@on_a_node
async def test_a_node_that_leaves_before_it_has_adopted_a_task_waits_for_its_grace_period(node, stop_seconds):
    await node.run(stop_grace_period_ns=60 * 10**9, stop_seconds=stop_seconds)
    node.crash()
    node.engine.restart(5)
    await node.sleep(1)
    await node.agent.stop()
    await node.sleep(5)

    assert await node.agent.remove_all_tasks(stall_seconds=30) == 0


@on_a_node
async def test_a_hung_engine_does_not_delay_the_session_with_a_new_leader(node):
    guests = [pb.Guest(endpoint_id=name, network_id=name) for name in "ab"]
    node.agent_options["standalone_containers"] = lambda: node.runtime.guests.named(guests)
    node.crash()
    await node.sleep(2)
    node.transport.serve = lambda _: asyncio.Future()

    node.manager.error = NotLeader("127.0.0.1:1")
    node.manager.hang_up()
    await node.sleep(0.5)
    node.manager.error = None

    assert await node.until(lambda: len(node.manager.hellos) == 2, seconds=1)
    assert list(node.manager.hellos[1].description.guests) == guests


@on_a_node
async def test_a_restart_is_announced_during_a_short_outage_of_the_engine(node):
    await node.run()
    node.engine.restart(3)
    assert await node.until(lambda: node.agent.why_not_ready)
    swarm = SimpleNamespace(error="", agent=node.agent, manager=None)

    await stopping.depart(swarm, is_shutdown=False, restart_grace=timedelta(minutes=1))

    assert any(description.departure.restart_grace_ns for description in node.manager.descriptions)


@on_a_node
async def test_a_removed_task_on_the_host_network_is_forgotten(node):
    labels = {networks.PREDEFINED_LABEL: "true"}
    host = a_network("host", labels=labels, driver_configuration={"name": "host"})

    node.delete(await node.run(networks=[host]))

    assert await node.until(lambda: not node.leftovers())


@on_a_node
async def test_an_older_inspection_does_not_undo_a_newer_health_event(node):
    task = await node.run(healthcheck=HEALTH)
    container = node.program(task).container

    async def serve(request):
        if request.path != f"/containers/{container['Id']}/json":
            return await node.engine.serve(request)
        node.transport.serve, before = node.engine.serve, deepcopy(container)
        node.engine.set_health(container, "unhealthy")
        return await asyncio.sleep(1, before)

    node.transport.serve = serve
    node.engine.restart(0)
    await node.sleep(5)

    assert node.statuses[task.id].health_error


@pytest.mark.parametrize("hang_seconds", [0, 60])
@on_a_node
async def test_a_failing_inspection_hides_no_exit_after_a_restart_of_the_engine(node, hang_seconds):
    damaged, other = await node.run("damaged"), await node.run("other")

    async def serve(request):
        if request.path == f"/containers/{node.program(damaged).container['Id']}/json":
            await asyncio.sleep(hang_seconds)
            raise Refusal(500, "RWLayer is unexpectedly nil")
        return await node.engine.serve(request)

    node.transport.serve = serve
    node.engine.restart(1)
    for task in (damaged, other):
        node.engine.exit(node.program(task).container, 3)

    assert await node.until(lambda: node.statuses[other.id].container_status.exit_code == 3, seconds=5)
    assert await node.until(lambda: "RWLayer" in node.statuses[damaged.id].err, seconds=300)


def run_a_copy(node, task):
    """Runs a container with the labels of the task's, as `docker commit` and `docker run` do."""
    config = {"Labels": dict(node.program(task).container["Config"]["Labels"]), "HostConfig": {}}
    copy = node.engine.containers[node.engine._create("mine", config)["Id"]]
    node.engine._start(copy)
    return copy


@pytest.mark.parametrize("is_renamed", [False, True])
@on_a_node
async def test_a_task_is_adopted_with_its_own_container_and_not_with_a_copy(node, is_renamed):
    task = await node.run()
    container = node.program(task).container
    node.engine.exit(run_a_copy(node, task), 0)
    if is_renamed:
        container["Name"] = "/renamed"

    node.crash()
    await node.sleep(10)

    assert node.state(task) == RUNNING
    assert node.runtime.container(task.id).id == container["Id"]


@on_a_node
async def test_a_copy_of_a_former_tasks_container_survives_a_restart_of_the_daemon(node):
    task = await node.run()
    copy = run_a_copy(node, task)
    node.delete(task)
    await node.sleep(10)

    node.crash()
    await node.sleep(30)

    assert copy["State"]["Running"]


@on_a_node
async def test_a_job_with_a_health_check_that_succeeds_while_the_daemon_is_down_is_complete(node):
    task = node.add(desired=pb.TASK_STATE_COMPLETE, is_job=True, healthcheck=HEALTH)
    assert await node.until(lambda: node.state(task) == RUNNING)
    node.crash()

    node.engine.exit(node.program(task).container, 0)

    assert await node.until(lambda: node.state(task) > RUNNING)
    assert (node.state(task), node.statuses[task.id].err) == (pb.TASK_STATE_COMPLETE, "")


@pytest.mark.parametrize("removed_after", [0, 5, 19, 40])
@on_a_node
async def test_a_slow_container_creation_that_spans_a_daemon_restart_leaves_nothing(node, removed_after):
    node.engine.creation_seconds = 20
    task = node.add()
    assert await node.until(lambda: any(name.startswith("db.") for name in node.engine._reserved_names))

    node.crash()
    await node.sleep(removed_after)
    assert node.state(task) == RUNNING if removed_after > 20 else node.state(task) < RUNNING
    node.delete(task)
    await node.sleep(60)

    assert len(node.programs(task)) == 1
    assert not node.leftovers()


@on_a_node
async def test_a_pull_that_waits_for_other_downloads_is_not_abandoned(node):
    slow_layers, new_layer = [Layer() for _ in range(DOWNLOADS_MAX)], Layer()
    node.engine.new_layers = {"large:1": slow_layers, "app:1": [new_layer]}
    new_layer.release()
    node.add("large", image="large:1")
    assert await node.until(slow_layers[-1].requested.is_set)

    task = node.add()
    for _ in range(6):
        slow_layers[0].send_chunk()
        await node.sleep(STALL_TIMEOUT_SECONDS / 2)

    assert not node.programs(task), "the old build runs"
    slow_layers[0].release()
    assert await node.until(lambda: node.state(task) == RUNNING)
    assert new_layer.requested.is_set()


@on_a_node
async def test_kills_that_hang_delay_no_other_task(node):
    tasks = [await node.run(f"s{number}", stop_seconds=3600) for number in range(CALLS_MAX)]

    async def serve(request):
        if request.query.get("signal") == "SIGKILL":
            await asyncio.Future()
        return await node.engine.serve(request)

    node.transport.serve = serve
    for task in tasks:
        node.desire(task, SHUTDOWN)
    await node.sleep(15)

    other = node.add("other")

    assert await node.until(lambda: node.state(other) == RUNNING, 5)


@on_a_node
async def test_a_task_stopped_manually_while_the_daemon_was_down_does_not_count_as_complete(node):
    task = await node.run()

    node.crash()
    await node.engine.serve(Request("POST", f"/containers/{node.program(task).container['Id']}/stop"))

    assert await node.until(lambda: node.state(task) > RUNNING)
    assert (node.state(task), node.statuses[task.id].interrupted) == (FAILED, True)


@on_a_node
async def test_a_prepared_container_that_is_started_by_hand_is_stopped_by_the_next_daemon_too(node):
    task = await node.run(desired=pb.TASK_STATE_READY)
    node.reboot()
    await node.sleep(10)

    await node.engine.serve(Request("POST", f"/containers/{node.program(task).container['Id']}/start"))

    assert await node.until(lambda: not node.program(task).runs)


@on_a_node
async def test_the_next_daemon_reports_the_same_anonymous_volumes_in_a_projects_folder(node, tmp_path):
    names = {"/app/node_modules": "1" * 64, "/app/uploads": "2" * 64}
    for name in names.values():
        (tmp_path / name / "_data").mkdir(parents=True)
    (tmp_path / names["/app/node_modules"] / "_data" / "library").touch()
    mounts = [
        {
            "Name": name,
            "Destination": target,
            "Source": f"{tmp_path}/{name}/_data",
            "Driver": "local",
            "RW": True,
        }
        for target, name in names.items()
    ]

    async def serve(request):
        response = await node.engine.serve(request)
        if request.path == "/containers/create":
            node.engine.containers[response["Id"]]["Mounts"] = mounts
        return response

    def reported():
        return [volume.target for volume in node.statuses[task.id].container_status.unnamed_volumes]

    node.transport.serve = serve
    with mock.patch.object(unnamed_volumes, "archive_targets", return_value={"/app"}):
        task = await node.run(mounts=[{"type": pb.MOUNT_TYPE_VOLUME, "target": target} for target in names])
        assert reported() == ["/app/uploads"]

        node.crash()
        await node.sleep(10)

    assert reported() == ["/app/uploads"]


@on_a_node
async def test_writes_to_anonymous_volumes_are_reported_at_the_latest_with_the_end_of_the_task(
    node, tmp_path
):
    folders = {name: tmp_path / name / "_data" for name in ("early", "late", "idle", "node_modules")}
    for folder in folders.values():
        folder.mkdir(parents=True)
        (folder / "seed").touch()
    mounts = [
        {
            "Name": str(i) * 64,
            "Destination": f"/app/{name}",
            "Source": str(path),
            "Driver": "local",
            "RW": True,
        }
        for i, (name, path) in enumerate(folders.items())
    ]

    async def serve(request):
        response = await node.engine.serve(request)
        if request.path == "/containers/create":
            node.engine.containers[response["Id"]]["Mounts"] = mounts
        return response

    def write(name):
        """Writes until the file's time is later than the record's: the kernel's clock is coarse."""
        record, file = folders[name].with_name("swarmlet-owner.json"), folders[name] / "new"
        while not file.exists() or file.stat().st_ctime_ns <= record.stat().st_ctime_ns:
            file.write_text("data")

    def written():
        volumes = node.statuses[task.id].container_status.written_volumes
        return {volume.target: volume.image for volume in volumes}

    node.transport.serve = serve
    with mock.patch.object(unnamed_volumes, "archive_targets", return_value={"/app"}):
        task = await node.run(
            mounts=[{"type": pb.MOUNT_TYPE_VOLUME, "target": m["Destination"]} for m in mounts]
        )
        write("node_modules")
        write("early")
        assert await node.until(written)
        assert written() == {"/app/early": task.spec.container_spec.image}

        write("late")
        node.engine.exit(node.program(task).container, 1)
        assert await node.until(lambda: node.statuses[task.id].state == pb.TASK_STATE_FAILED)

    assert sorted(written()) == ["/app/early", "/app/late"]


def damage_image(node, name):
    """Lists an image that cannot be inspected, as after a power loss during its pull."""

    async def serve(request):
        if request.path == f"/images/{name}/json":
            raise Refusal(500, "readlink overlay2: invalid argument")
        return [{"Id": name}] if request.path == "/images/json" else await node.engine.serve(request)

    node.transport.serve = serve


@on_a_node
async def test_a_new_release_starts_although_the_image_of_its_rollback_is_damaged(node):
    node.runtime.cleanup.load(node.directory / "images.json")
    damage_image(node, "old")

    with mock.patch.object(node, "send_tasks"):
        task = node.add()
    task.rollback_image = "old"
    node.send_tasks()

    assert await node.until(lambda: node.state(task) >= RUNNING)
    assert node.state(task) == RUNNING, node.statuses[task.id].err


@on_a_node
async def test_a_push_is_not_refused_because_another_image_is_damaged(node):
    damage_image(node, "old")

    async def serve(request, serve_others=node.transport.serve):
        if request.path == "/images/new/json":
            raise Refusal(404, "No such image")
        return await serve_others(request)

    node.transport.serve = serve
    call = pb.ImageCall(name="new", inspect={"diff_ids": ["layer"]})

    answers = [answer async for answer in node.runtime.image_call(call, None)]

    assert answers[-1].is_done
