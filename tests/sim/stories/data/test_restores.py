"""A restore brings the right data back, and services run again after backups, restores and moves."""

import asyncio
from contextlib import suppress
from datetime import timedelta
from unittest import mock

import click

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.backups.scheduled import runner
from swarmlet.cli.commands.swarm import recovery
from swarmlet.cli.commands.volume.restore import restore as restore_command
from tests.sim.harness.data_histories.swarm import (
    CREATE,
    DATA,
    DUMPS,
    UPDATE,
    UPLOADS,
    YEARLY,
    advice_in,
    other_node,
    with_backups,
)
from tests.sim.harness.story import story


@story(with_backups, {"pinning": "unset"}, {"pinning": "off"})
async def test_a_restore_on_another_node_moves_an_unpinned_service_there(swarm):
    flag = "--pin-volumes=false" if swarm.case["pinning"] == "off" else ""
    await swarm.run(f"{CREATE} --name web {flag} {DATA} {YEARLY} ok:1")
    swarm.write("web", "data", b"saved")
    await swarm.run("backup now web")
    swarm.write("web", "data", b"damaged")
    restore = f"volume restore --node {other_node(swarm, 'web')} data"
    if flag:
        await swarm.run(advice_in((await swarm.operator.run(restore)).stderr))

    result = await swarm.run(restore)

    assert swarm.read("web", "data") == [b"saved"]
    await swarm.run(result.stdout.partition("To return to it: swarmlet ")[2].splitlines()[0])
    await asyncio.sleep(10)
    assert swarm.read("web", "data") == [b"damaged"]


@story(with_backups, {"node": "same"}, {"node": "other"})
async def test_the_advice_to_undo_a_replica_s_restore_brings_its_former_data_back(swarm):
    apart = "--replicas 2 --replicas-max-per-node 1 --pin-volumes"
    await swarm.run(f"{CREATE} --name web {apart} {DATA} {YEARLY} ok:1")
    swarm.write("web", "data", b"saved")
    await swarm.run("backup now web")
    swarm.write("web", "data", b"newer")
    (free,) = {"w0", "w1", "w2"} - set(swarm.nodes("web"))
    flag = f"--node {free}" if swarm.case["node"] == "other" else ""
    result = await swarm.run(f"volume restore --replica 2 {flag} data")
    assert sorted(swarm.read("web", "data")) == [b"newer", b"saved"]

    await swarm.run(result.stdout.partition("To return to it: swarmlet ")[2].splitlines()[0])
    await asyncio.sleep(10)

    assert swarm.read("web", "data") == [b"newer", b"newer"]
    assert sorted(claim.spec.replica for claim in swarm.view.volume_claims) == [1, 2]


@story(with_backups, {"cause": "paused"}, {"cause": "other-node"})
async def test_a_restore_that_would_split_a_service_s_volumes_is_refused_with_advice_that_works(swarm):
    is_paused = swarm.case["cause"] == "paused"
    await swarm.run(f"{CREATE} --name web {'--pin-volumes' * is_paused} {DATA} {UPLOADS} {YEARLY} ok:1")
    swarm.write("web", "uploads", b"saved")
    await swarm.run("backup now web")
    swarm.write("web", "uploads", b"damaged")
    swarm.write("web", "data", b"rows")
    restore = f"volume restore --node {other_node(swarm, 'web')} uploads"
    if is_paused:
        await swarm.run(f"node update --availability pause {swarm.nodes('web')[0]}")
        restore = "volume restore uploads"

    refused = await swarm.operator.run(restore)

    assert (refused.status, swarm.read("web", "uploads")) == (1, [b"damaged"])
    await swarm.run(advice_in(refused.stderr), restore)
    assert swarm.read("web", "data") + swarm.read("web", "uploads") == [b"rows", b"saved"]


@story(with_backups)
async def test_a_service_starts_after_its_backup_although_a_former_constraint_fails(swarm):
    await swarm.run(
        "node update --label-add db=yes w0",
        f"{CREATE} --name db --pin-volumes --constraint node.labels.db==yes {DATA} {YEARLY} "
        "--backup-stop ok:1",
        f"{UPDATE} --constraint-rm node.labels.db==yes db",
    )
    await swarm.run("node update --label-rm db w0")
    await asyncio.sleep(5)
    assert swarm.nodes("db")

    await swarm.run("backup now db")
    await asyncio.sleep(10)

    assert swarm.nodes("db")


@story(with_backups)
async def test_the_volumes_of_a_service_on_a_drained_node_are_restored_together_on_another(swarm):
    await swarm.run(f"{CREATE} --name web --pin-volumes {DATA} {UPLOADS} {YEARLY} ok:1")
    swarm.write("web", "data", b"rows")
    swarm.write("web", "uploads", b"photos")
    await swarm.run("backup now web", f"node update --availability drain {swarm.nodes('web')[0]}")
    await asyncio.sleep(20)

    await swarm.run("volume restore data", "volume restore uploads")

    assert (swarm.read("web", "data"), swarm.read("web", "uploads")) == ([b"rows"], [b"photos"])


@story(with_backups)
async def test_a_swarm_restore_restores_files_as_well_as_a_dump(swarm):
    await swarm.run(f"{CREATE} --name app --pin-volumes {DATA} {UPLOADS} {DUMPS} ok:1")
    await swarm.run(f"{CREATE} --name proxy --pin-volumes {UPLOADS},readonly {YEARLY} ok:1")
    swarm.write("app", "data", b"rows")
    swarm.write("app", "uploads", b"photos")
    await swarm.run("backup now")
    (home,) = swarm.nodes("app")
    swarm.world.crash(home, power=True)
    await asyncio.sleep(30)
    await swarm.run(f"node rm --force {home}")

    @click.pass_obj
    def restore_lost_volumes(options, **_):
        """The step of `swarm restore` for volumes. Its other steps need SSH."""
        assert recovery._restore_volumes(options.connect(), pb.Recovery(), None, []) == []

    with mock.patch.object(restore_command, "callback", restore_lost_volumes):
        await swarm.run("volume restore all")
    await asyncio.sleep(15)

    assert swarm.read("app", "data") + swarm.read("app", "uploads") == [b"rows", b"photos"]


@story(with_backups)
async def test_a_restore_with_backups_off_does_not_use_an_earlier_backup_method(swarm):
    await swarm.run(f"{CREATE} --name db --pin-volumes {DATA} {YEARLY} ok:1")
    swarm.write("db", "data", b"january")
    await swarm.run("backup now db", f"{UPDATE} {DUMPS} db")
    swarm.write("db", "data", b"june")
    await swarm.run("backup now db")
    await swarm.run(f"{UPDATE} --backup-cron off db")
    swarm.write("db", "data", b"damaged")

    refused = await swarm.operator.run("volume restore data")

    assert (refused.status, swarm.read("db", "data")) == (1, [b"damaged"])
    await swarm.run(f"{UPDATE} {DUMPS} db", "volume restore data")
    assert swarm.read("db", "data") == [b"june"]


@story(with_backups)
async def test_backup_retries_for_a_lost_node_do_not_evict_the_backups_of_other_nodes(swarm):
    mount = "--mount source=data-{{.Task.Slot}},target=/data"
    await swarm.run("swarm update --backup-keep last=5")
    await swarm.run(f"{CREATE} --name web --replicas 2 --pin-volumes {mount} {YEARLY} ok:1")
    healthy, lost = swarm.nodes("web")
    for day in (b"monday", b"tuesday"):
        swarm.volumes(healthy)["data-1"].data = day
        await swarm.run("backup now web")
    swarm.volumes(healthy)["data-1"].data = b"wednesday"
    swarm.world.crash(lost, power=True)
    await asyncio.sleep(30)

    # Seconds stand for minutes here: the node is away for a good hour.
    with mock.patch.object(runner, "RETRY_DELAY", timedelta(seconds=10)):
        await swarm.operator.run("backup now web")
        await asyncio.sleep(70)
        swarm.volumes(healthy)["data-1"].data = b"latest"
        swarm.world.start(lost)
        await asyncio.sleep(30)

    kept = [backup for backup in swarm.repository.saved if backup not in swarm.repository.forgotten]
    assert {b"monday", b"tuesday", b"wednesday", b"latest"} <= {backup.rows.get("data-1") for backup in kept}


@story(
    with_backups, {"act": "move"}, {"act": "restore"}, {"act": "cancelled-move"}, {"act": "cancelled-paused"}
)
async def test_a_stopped_database_keeps_its_reserved_resources_while_it_may_return_to_its_node(swarm):
    room = f"--reserve-memory {swarm.view.nodes.get('w0').description.resources.memory_bytes * 6 // 10}"
    await swarm.run(f"{CREATE} --name db --pin-volumes {room} {DATA} {YEARLY} --backup-stop ok:1")
    (home,) = swarm.nodes("db")
    other = other_node(swarm, "db")
    await swarm.run(f"{CREATE} -d --name web --constraint node.hostname=={home} {room} ok:1", "backup now db")
    await asyncio.sleep(5)

    if swarm.case["act"] == "restore":
        await swarm.run("volume restore --wait-timeout 20s data")
    elif swarm.case["act"] != "move":
        if swarm.case["act"] == "cancelled-paused":
            await swarm.run(f"node update --availability pause {home}")
        await swarm.run(f"volume move --detach data {other}")
        await asyncio.sleep(0.7)
        await swarm.run("volume move --cancel data")
    else:
        await swarm.run(f"volume move data {other}")
        assert "make room there" in (await swarm.operator.run(f"volume restore --node {home} data")).stderr
    await asyncio.sleep(10)

    expected = ([other], [home]) if swarm.case["act"] == "move" else ([home], [])
    assert (swarm.nodes("db"), swarm.nodes("web")) == expected


@story(
    with_backups,
    {"mode": "global", "source": "data", "volume": "data"},
    {"mode": "replicated", "source": "data-{{.Task.Slot}}", "volume": "data-1"},
)
async def test_a_swarm_restore_skips_a_failed_volume_only_once_no_task_would_start_on_it(swarm):
    mode, source, name = (swarm.case[key] for key in ("mode", "source", "volume"))
    mount = f"--mount source={source},target=/data,volume-opt=size=1G"
    await swarm.run(f"{CREATE} --name db --mode {mode} {mount} {YEARLY} ok:1", "backup now db")
    plan = pb.Recovery(holds_tasks=True, hosts=[{"hostname": "w0", "replaces": {"lost": "w0"}}])
    plan.copies.add(name=name, replica=1, node_id="lost", hostname="w0")
    missing = []

    @click.pass_obj
    def restore_lost_volumes(options, **_):
        missing.extend(recovery._restore_volumes(options.connect(), plan, None, []))

    with mock.patch.object(restore_command, "callback", restore_lost_volumes):
        refused = await swarm.operator.run("volume restore all")
        assert refused.status
        await swarm.run(advice_in(refused.stderr.partition("No service")[2]))
        await asyncio.sleep(10)
        await swarm.run("volume restore all")

    assert "w0" not in swarm.nodes("db")
    await swarm.run(advice_in(missing[0]) + " --into copy")
    assert "copy" in swarm.volumes("w0")


@story(with_backups)
async def test_setting_up_a_backup_says_once_which_volumes_it_cannot_restore_in_place(swarm):
    mounts = f"{DATA},volume-opt=size=1G {UPLOADS},volume-opt=o=bind,volume-opt=device=/srv/uploads"
    lines = f"{CREATE} --name db {mounts} ok:1", f"{UPDATE} {YEARLY} db", f"{UPDATE} --label-add a=b db"

    errors = [(await swarm.run(line)).stderr for line in lines]

    assert ["volume data cannot be restored in place" in text for text in errors] == [False, True, False]


async def changed_after_a_backup(swarm):
    await swarm.run(f"{CREATE} --name web --pin-volumes {DATA} {YEARLY} ok:1")
    swarm.write("web", "data", b"saved")
    await swarm.run("backup now web")
    swarm.write("web", "data", b"present")


@story(with_backups, {"act": "volume move data {}"}, {"act": "volume restore --node {} data"})
async def test_a_volume_can_be_moved_off_a_node_that_cannot_write(swarm):
    await changed_after_a_backup(swarm)
    (source,), target = swarm.nodes("web"), other_node(swarm, "web")
    engine = swarm.world.hosts[source].engine
    working = engine.volume_call

    def on_full_disk(call, inputs):
        if call.HasField("mark"):
            raise FailedPrecondition("No space left on device")
        return working(call, inputs)

    with mock.patch.object(engine, "volume_call", on_full_disk):
        await swarm.run(swarm.case["act"].format(target))
    await asyncio.sleep(20)

    assert swarm.nodes("web") == [target]
    assert [mark.name for mark in swarm.view.nodes.get(source).description.volumes.superseded] == ["data"]


@story(with_backups, {"is_late": False}, {"is_late": True})
async def test_a_restore_is_either_cancelled_or_replaces_the_data(swarm):
    await changed_after_a_backup(swarm)
    restoring = asyncio.create_task(swarm.operator.run("volume restore data"))
    state = pb.VOLUME_MOVE_STATE_COPYING if swarm.case["is_late"] else pb.VOLUME_MOVE_STATE_STOPPING
    claims, leader = swarm.view.volume_claims, swarm.world.leader()
    assert await swarm.world.until(lambda: any(c.move.state == state for c in claims), 60, poll_seconds=0.001)

    async def cancel():
        request = pb.MoveVolumeRequest(operation_id="cancel", name="data", cancel=True)
        with suppress(FailedPrecondition):
            return [response async for response in leader.control.move_volume(request)]

    await swarm.world.in_process(leader.address, cancel)
    result = await restoring
    await asyncio.sleep(20)

    expected = (0, [b"saved"]) if swarm.case["is_late"] else (1, [b"present"])
    assert (result.status, swarm.read("web", "data")) == expected


@story(with_backups)
async def test_the_origin_flag_selects_that_nodes_backup_after_scaling_down(swarm):
    await swarm.run(f"{CREATE} --name web --replicas 2 --pin-volumes=false {DATA} {YEARLY} ok:1")
    before = swarm.nodes("web")
    for node in before:
        swarm.volumes(node)["data"].data = node.encode()
    await swarm.run("backup now web", "service scale web=1", "backup now web")
    (left,) = set(before) - set(swarm.nodes("web"))

    await swarm.run(f"volume restore --node {left} --origin {left} data")

    assert swarm.volumes(left)["data"].data == left.encode()


@story(with_backups)
async def test_a_restore_warns_that_a_dump_is_not_from_the_origin_node(swarm):
    await swarm.run(f"{CREATE} --name db --mode global {DATA} {DUMPS} ok:1", "backup now db")
    await swarm.run(f"{UPDATE} --constraint-add node.hostname!=w2 db")

    result = await swarm.run("volume restore --node w2 --origin w2 data")

    assert "the dump has the data of w0, not of w2" in result.stderr


@story(with_backups)
async def test_a_renamed_database_keeps_its_dumps_when_its_name_is_used_again(swarm):
    await swarm.run(f"{CREATE} --name db {DATA} {DUMPS} ok:1")
    swarm.write("db", "data", b"saved")
    await swarm.run("backup now db", "service rm db", f"{CREATE} --name old {DATA} {DUMPS} ok:1")
    await swarm.run(f"{CREATE} --name db --mount source=fresh,target=/data {DUMPS} ok:1")
    swarm.write("old", "data", b"damaged")

    await swarm.run("volume restore data")

    assert swarm.read("old", "data") == [b"saved"]


@story(with_backups)
async def test_a_volume_is_restored_from_its_own_dump_after_another_dump_was_tried(swarm):
    await swarm.run(f"{CREATE} --name db {DATA} {DUMPS} ok:1")
    swarm.write("db", "data", b"saved")
    await swarm.run("backup now db", f"{UPDATE} --mount-rm /data --mount-add source=trial,target=/data db")
    await swarm.run("backup now db", "service rollback db")
    swarm.write("db", "data", b"damaged")

    await swarm.run("volume restore data")

    assert swarm.read("db", "data") == [b"saved"]


@story(with_backups)
async def test_backup_now_still_waits_for_the_other_services_if_one_is_removed(swarm):
    for name in ("a", "b", "c"):
        await swarm.run(f"{CREATE} --name {name} --mount source=data{name},target=/data {YEARLY} ok:1")
    command = asyncio.ensure_future(swarm.operator.run("backup now a b c"))
    await asyncio.sleep(0.5)

    await swarm.run("service rm c")
    result = await asyncio.wait_for(command, 900)

    assert "backup of a: done" in result.stdout and "backup of b: done" in result.stdout, result


@story(with_backups)
async def test_volume_inspect_shows_the_current_copy_first_without_a_claim(swarm):
    await swarm.run(f"{CREATE} --name web --pin-volumes {DATA} ok:1")
    swarm.write("web", "data", b"rows")
    if swarm.nodes("web") != ["w0"]:
        await swarm.run("volume move data w0")
    await swarm.run("volume move data w1", "service rm web")
    await asyncio.sleep(30)

    await swarm.run("volume release data")

    assert (await swarm.run("volume inspect -f {{.Node}} data")).stdout == "w1\n"


@story(with_backups)
async def test_the_dumps_of_another_volume_do_not_displace_a_volume_s_own(swarm):
    await swarm.run("swarm update --backup-keep last=1", f"{CREATE} --name db {DATA} {DUMPS} ok:1")
    swarm.write("db", "data", b"saved")
    await swarm.run("backup now", f"{UPDATE} --mount-rm /data --mount-add source=trial,target=/data db")
    await swarm.run("backup now", "backup now", "service rollback db")
    swarm.write("db", "data", b"damaged")

    await swarm.run("volume restore data")

    assert swarm.read("db", "data") == [b"saved"]
    assert [list(backup.rows) for backup in swarm.repository.forgotten] == [["trial"]]


@story(with_backups)
async def test_the_dumps_of_another_node_do_not_displace_a_node_s_own(swarm):
    await swarm.run(
        "swarm update --backup-keep last=1", f"{CREATE} --name db --mode global {DATA} {DUMPS} ok:1"
    )
    swarm.volumes("w0")["data"].data = b"saved"
    await swarm.run("backup now", f"{UPDATE} --constraint-add node.hostname!=w0 db", "backup now")

    result = await swarm.run("volume restore --node w0 data")

    assert not swarm.repository.forgotten
    assert "the dump has the data of w1, not of w0" in result.stderr
    await swarm.run(advice_in(result.stderr))
    assert swarm.volumes("w0")["data"].data == b"saved"


@story(
    with_backups,
    {"flags": f"--mode global {DATA}", "unsaved": "volume data on w1, volume data on w2"},
    {"flags": f"--replicas 2 --replicas-max-per-node 1 --pin-volumes {DATA}", "unsaved": "volume data on w"},
    {"flags": f"--replicas 2 --pin-volumes=false {DATA}", "unsaved": "volume data on w"},
    {"flags": "--replicas 2 --mount source=d{{.Task.Slot}},target=/data", "unsaved": "volume d2 on w"},
    {"flags": "--mode global --mount type=bind,source=/srv/db,target=/data", "unsaved": "path /srv/db on w1"},
    {"flags": "--mode global --mount type=bind,source=/mnt/nas/db,target=/data", "unsaved": ""},
    {"flags": f"--replicas 2 --pin-volumes {DATA}", "unsaved": ""},
    {"flags": f"--mode global {DATA},readonly", "unsaved": ""},
    {"flags": f"--mode global {DATA} --label swarmlet.no-backup=/data", "unsaved": ""},
)
async def test_a_dump_reports_that_it_omits_the_data_of_other_replicas(swarm):
    await swarm.run(f"{CREATE} --name db {swarm.case['flags']} {YEARLY} --backup-command dump ok:1")
    unsaved = swarm.case["unsaved"]

    for line in ("backup now db", "backup now", "backup ls"):
        warnings = (await swarm.run(line)).stderr
        assert warnings.count(f"did not read {unsaved}") == bool(unsaved), line


@story(with_backups)
async def test_a_dump_does_not_report_volumes_that_another_service_backs_up(swarm):
    await swarm.run(f"{CREATE} --name db --mode global {DATA} {DUMPS} ok:1")
    await swarm.run(f"{CREATE} --name files --constraint node.hostname==w1 {DATA},readonly {YEARLY} ok:1")

    assert "did not read volume data on w2." in (await swarm.run("backup now db")).stderr


@story(with_backups)
async def test_restoring_a_dump_fills_the_new_volume_and_spares_the_service_on_the_old_one(swarm):
    await swarm.run(f"{CREATE} --name db {DATA} {DUMPS} ok:1")
    swarm.write("db", "data", b"saved")
    await swarm.run("backup now", f"{UPDATE} --mount-rm /data --mount-add source=next,target=/data db")
    await swarm.run(f"{CREATE} --name legacy {DATA} {DUMPS} ok:1")
    swarm.write("legacy", "data", b"newer")

    await swarm.run("volume restore next")

    assert swarm.read("legacy", "data") == [b"newer"]


@story(with_backups)
async def test_verify_tests_the_backup_of_a_device_and_says_that_it_needs_another_volume(swarm):
    device = "volume-opt=type=ext4,volume-opt=device=/dev/example"
    await swarm.run(f"{CREATE} --name db {DATA},{device} {YEARLY} ok:1")
    swarm.write("db", "data", b"saved")
    await swarm.run("backup now")

    assert "cannot be restored in place" in (await swarm.run("backup verify db")).stdout


@story(with_backups)
async def test_a_dump_is_restored_into_the_replica_that_is_left_after_scaling_down(swarm):
    apart = "--replicas 2 --replicas-max-per-node 1 --pin-volumes"
    await swarm.run(f"{CREATE} --name db {apart} {DATA} {DUMPS} ok:1")
    swarm.world.crash(next(task.node_id for task in swarm.operator.running() if task.slot == 1))
    await asyncio.sleep(60)
    await swarm.run("service scale db=1")
    swarm.write("db", "data", b"saved")
    await swarm.run("backup now db", "backup verify db")
    swarm.write("db", "data", b"damaged")

    refused = await swarm.operator.run("volume restore data")
    await swarm.run(advice_in(refused.stderr))

    assert swarm.read("db", "data") == [b"saved"]


@story(with_backups)
async def test_a_copy_goes_into_the_replica_that_is_left_after_scaling_down(swarm):
    apart = "--replicas 2 --replicas-max-per-node 1 --pin-volumes"
    await swarm.run(f"{CREATE} --name staging {apart} {DATA} {DUMPS} ok:1")
    swarm.world.crash(next(task.node_id for task in swarm.operator.running() if task.slot == 1))
    await asyncio.sleep(60)
    await swarm.run("service scale staging=1")
    await swarm.run(f"{CREATE} --name db --mount source=live,target=/data {YEARLY} ok:1")
    swarm.write("db", "live", b"saved")
    await swarm.run("backup now db")

    await swarm.run("volume restore --into data db")

    assert swarm.read("staging", "data") == [b"saved"]


async def lose_the_second_replica_that_is_left(swarm, flags):
    """Both replicas of db have saved data, and lose their nodes. Scaling down has removed the first."""
    await swarm.run(f"{CREATE} --name db --replicas 2 --replicas-max-per-node 1 --pin-volumes {flags} ok:1")
    first, second = (task.node_id for task in sorted(swarm.operator.running(), key=lambda task: task.slot))
    await swarm.run("backup now db")
    swarm.world.crash(first, power=True)
    await asyncio.sleep(60)
    await swarm.run("service scale db=1")
    swarm.write("db", "data", b"saved")
    await swarm.run("backup now db")
    swarm.world.crash(second, power=True)
    await asyncio.sleep(30)
    await swarm.run(f"node rm --force {first} {second}")


async def run_the_volume_step(swarm, waiting=()):
    """Runs the step of `swarm restore` for volumes. Its other steps need SSH."""

    @click.pass_obj
    def step(options, **_):
        recovery._restore_volumes(options.connect(), pb.Recovery(), None, waiting)

    with mock.patch.object(restore_command, "callback", step):
        await swarm.run("volume restore all")
    await asyncio.sleep(15)


@story(with_backups, {"image": "present", "loads": 1}, {"image": "lost", "loads": 0})
async def test_a_swarm_s_restore_loads_the_second_replica_s_dump_once_and_only_with_its_image(swarm):
    await lose_the_second_replica_that_is_left(swarm, f"{DATA} {UPLOADS} {DUMPS}")
    waiting = [swarm.view.services.by_name("db").spec] if swarm.case["image"] == "lost" else []

    await run_the_volume_step(swarm, waiting)

    assert len(swarm.repository.read) == swarm.case["loads"]


@story(with_backups)
async def test_a_swarm_restore_on_one_node_restores_the_data_of_the_remaining_replica(swarm):
    await lose_the_second_replica_that_is_left(swarm, f"{DATA} {YEARLY}")

    await run_the_volume_step(swarm)

    assert swarm.read("db", "data") == [b"saved"]
