"""Stories of whole clusters, with one fault each."""

import asyncio
from datetime import timedelta

from swarmlet.api import pb
from swarmlet.manager.returning_tasks import RETURN_WINDOW
from tests.sim.harness.scenario import Scenario
from tests.sim.harness.story import story
from tests.sim.harness.world.users import a_spec


@story()
async def test_an_update_continues_under_a_new_leader(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 6, port=0, parallelism=2, delay_seconds=1.0))
    await stage.update(service_id, image="ok:2")
    await asyncio.sleep(2.0)

    stage.world.crash(stage.leader())
    await stage.until_updated(service_id)

    assert {task.spec.container_spec.image for task in stage.running(service_id)} == {"ok:2"}


@story(workers=2)
async def test_agents_find_the_new_leader_while_the_old_leaders_disk_hangs(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 6))
    hanging = stage.leader()

    stage.world.slow_disk(hanging, 1e6)
    await asyncio.sleep(30.0)

    others = {name for name in stage.world.hosts if name != hanging}
    assert stage.leader() in others
    await stage.update(service_id, image="ok:2")
    await stage.until_updated(service_id)
    stage.world.slow_disk(hanging, 0.0)
    stage.world.crash(hanging)
    stage.world.start(hanging)


@story(sync_seconds=0.05, delay_seconds=0.05)
async def test_updates_complete_on_busy_machines(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 6, port=0, parallelism=2))
    for name in stage.world.hosts:
        stage.world.slow_down(name, 0.2)

    for number in range(2, 5):
        await stage.update(service_id, image=f"ok:{number}")
        await stage.until_updated(service_id, 120.0)


@story()
async def test_a_backward_clock_step_delays_neither_updates_nor_restarts(stage: Scenario) -> None:
    stage.world.jump(stage.leader(), timedelta(hours=10))
    service_id = await stage.create(
        a_spec("web", 3, port=0, delay_seconds=1.0, monitor_seconds=2.0, restart_seconds=2.0)
    )
    await stage.update(service_id, image="flaky:2")
    await asyncio.sleep(1.0)

    stage.world.jump(stage.leader(), timedelta(hours=-10))
    await asyncio.sleep(20.0)


@story()
async def test_an_update_continues_under_a_leader_whose_clock_is_behind(stage: Scenario) -> None:
    stage.world.jump(stage.leader(), timedelta(hours=10))
    service_id = await stage.create(a_spec("web", 4, parallelism=2, delay_seconds=1.0, monitor_seconds=5.0))
    await stage.update(service_id, image="ok:2")
    await asyncio.sleep(2.0)

    stage.world.crash(stage.leader())
    await stage.until_updated(service_id)


@story(workers=2)
async def test_a_leader_change_does_not_shorten_the_update_delay(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 2, delay_seconds=15.0, constraints=("node.role==worker",)))
    await stage.update(service_id, image="ok:2")
    await asyncio.sleep(2.0)

    stage.world.crash(stage.leader())
    await asyncio.sleep(10.0)

    assert sorted(t.spec.container_spec.image for t in stage.running(service_id)) == ["ok:1", "ok:2"]
    await stage.until_updated(service_id)


@story(workers=3)
async def test_losing_a_node_during_an_update_delay_replaces_only_its_task(
    stage: Scenario,
) -> None:
    service_id = await stage.create(a_spec("web", 3, delay_seconds=30.0, constraints=("node.role==worker",)))
    await stage.update(service_id, image="ok:2")
    await stage.until(lambda: _images(stage, service_id) == ["ok:1", "ok:1", "ok:2"])

    (lost, *_) = [t for t in stage.running(service_id) if t.spec.container_spec.image == "ok:1"]
    stage.world.crash(lost.node_id, power=True)
    await stage.until(lambda: lost.id not in {t.id for t in stage.running(service_id)}, 10.0)
    await stage.until(lambda: len(stage.running(service_id)) == 3, 5.0)

    assert _images(stage, service_id) == ["ok:1", "ok:1", "ok:2"]
    await asyncio.sleep(10.0)
    assert _images(stage, service_id) == ["ok:1", "ok:1", "ok:2"]


@story(workers=1)
async def test_tasks_leave_a_node_that_violates_their_constraints_during_a_stuck_update(
    stage: Scenario,
) -> None:
    service_id = await stage.create(a_spec("web", 2, parallelism=1, constraints=("node.labels.zone==a",)))
    await stage.update(service_id, image="hang:2")
    await asyncio.sleep(5.0)
    (left,) = stage.running(service_id)

    await stage.set_node(left.node_id, zone="b")

    await stage.until(lambda: stage.in_engine(left.node_id) == [])
    await stage.update(service_id, image="ok:3")


@story(workers=2)
async def test_daemons_that_are_started_again_adopt_their_tasks(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 10, port=0))
    before = {task.id for task in stage.running(service_id)}

    for name in stage.world.hosts:
        stage.world.crash(name)
    await asyncio.sleep(1.0)
    for name in stage.world.hosts:
        stage.world.start(name)
    await asyncio.sleep(10.0)

    assert {task.id for task in stage.running(service_id)} == before
    assert stage.world.invariants.starts == 10


@story(workers=1)
async def test_tasks_keep_running_while_all_managers_are_unreachable(stage: Scenario) -> None:
    await stage.create(a_spec("web", 4, constraints=("node.role==worker",)))

    for name in stage.world.manager_names:
        stage.world.cut_off(name, [n for n in stage.world.hosts if n != name])
    await asyncio.sleep(60.0)

    assert len(stage.in_engine("w0")) == 4


@story(workers=1)
async def test_the_next_leader_learns_of_a_task_that_failed_during_the_election(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 3, constraints=("node.role==worker",)))
    (first, *_) = stage.in_engine("w0")

    stage.world.crash(stage.leader())
    stage.world.hosts["w0"].engine.end_task(first, 7)
    await stage.until(lambda: any(t.status.state == pb.TASK_STATE_FAILED for t in stage.tasks(service_id)))
    await stage.until(lambda: len(stage.running(service_id)) == 3)

    (failed,) = [task for task in stage.tasks(service_id) if task.status.state == pb.TASK_STATE_FAILED]
    assert (failed.id, failed.status.container_status.exit_code) == (first, 7)


@story(workers=2)
async def test_a_task_status_that_a_crashed_leader_did_not_commit_is_reported_again(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 3, constraints=("node.role==worker",)))
    leader = stage.leader()

    # It hears the agents and can commit nothing.
    stage.world.cut_off(leader, stage.followers())
    stage.world.hosts["w0"].engine.end_task(stage.in_engine("w0")[0])
    await asyncio.sleep(0.3)
    stage.world.crash(leader)

    await stage.until(lambda: any(t.status.state == pb.TASK_STATE_FAILED for t in stage.tasks(service_id)))


@story(workers=2)
async def test_agents_leave_a_leader_that_has_lost_its_quorum(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 6, port=0, image="ok:1"))
    old = stage.leader()

    stage.world.cut_off(old, stage.followers())
    await stage.until(lambda: stage.leader() != old)
    await stage.update(service_id, replicas=9)
    await stage.until(lambda: len(stage.running(service_id)) == 9, 15.0)

    assert {task.node_id for task in stage.running(service_id)} >= {"w0", "w1"}


@story(workers=2)
async def test_a_partitioned_node_has_its_tasks_replaced_and_stops_them_when_it_returns_late(
    stage: Scenario,
) -> None:
    service_id = await stage.create(a_spec("web", 5, port=0))
    others = [name for name in stage.world.hosts if name != "w0"]
    cut_off = stage.in_engine("w0")

    stage.world.cut_off("w0", others)
    await stage.until(lambda: len(stage.running(service_id)) == 5 and stage.tasks_on("w0") == [], 15.0)
    await asyncio.sleep(RETURN_WINDOW.total_seconds())
    assert stage.in_engine("w0") == cut_off

    stage.world.reconnect("w0", others)
    await stage.until(lambda: not set(cut_off) & set(stage.in_engine("w0")), 15.0)


@story(managers=1, workers=2)
async def test_a_single_manager_replaces_no_task_when_it_briefly_loses_all_workers(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 6, port=0))
    nodes = stage.world.invariants.truth.view.nodes

    stage.world.cut_off("m0", ["w0", "w1"])
    await asyncio.sleep(25.0)
    stage.world.reconnect("m0", ["w0", "w1"])
    await asyncio.sleep(15.0)

    assert stage.world.invariants.starts == len(stage.running(service_id)) == 6
    (gap,) = nodes.get("w0").status.gaps
    assert 25e9 < gap.duration_ns < 31e9


@story(managers=1, workers=2)
async def test_workers_lost_at_the_same_time_are_marked_down_after_30_seconds(stage: Scenario) -> None:
    await stage.create(a_spec("web", 6))

    for name in ("w0", "w1"):
        stage.world.crash(name, power=True)

    await stage.until(lambda: len(stage.tasks_on("m0")) == 6, 32.0)


@story(managers=1, workers=2)
async def test_a_worker_that_stays_unreachable_is_marked_down_soon_after_the_others_reconnect(
    stage: Scenario,
) -> None:
    await stage.create(a_spec("web", 6))
    stage.world.cut_off("m0", ["w0", "w1"])
    await asyncio.sleep(4.0)

    stage.world.reconnect("m0", ["w0"])

    await stage.until(lambda: not stage.tasks_on("w1"), 12.0)


@story(workers=1)
async def test_replacement_tasks_keep_running_when_the_original_host_returns_from_a_reboot(
    stage: Scenario,
) -> None:
    service_id = await stage.create(a_spec("web", 4, port=0))
    stage.world.crash("w0", power=True)
    await stage.until(lambda: len(stage.running(service_id)) == 4 and not stage.tasks_on("w0"))
    running = {task.id for task in stage.running(service_id)}

    stage.world.start("w0")
    await asyncio.sleep(15.0)

    assert {task.id for task in stage.running(service_id)} == running


@story(workers=1)
async def test_a_host_that_lost_power_gets_new_tasks_and_does_not_restart_the_old_ones(
    stage: Scenario,
) -> None:
    service_id = await stage.create(a_spec("web", 2, constraints=("node.role==worker",)))
    before = {task.id for task in stage.running(service_id)}

    stage.world.crash("w0", power=True)
    await asyncio.sleep(1.0)
    stage.world.start("w0")
    await stage.until(lambda: len(stage.in_engine("w0")) == 2)

    assert not before & set(stage.in_engine("w0"))


@story()
async def test_an_update_completes_although_a_frozen_former_leader_resumes(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 3, port=0))
    old = stage.leader()

    stage.world.pause(old)
    await stage.until(lambda: any(m.raft.is_leader for m in stage.world.managers() if m.address != old))
    await stage.update(service_id, image="ok:2")
    await asyncio.sleep(3.0)
    stage.world.resume(old)

    await stage.until_updated(service_id)


@story(workers=1, sync_seconds=0.2)
async def test_a_frozen_former_leader_sends_no_stale_assignments_when_it_resumes(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 1, port=0, constraints=("node.role==worker",)))
    old, others = stage.leader(), stage.followers()
    stage.world.pause(old)
    await stage.until(lambda: any(m.raft.is_leader for m in stage.world.managers() if m.address != old))
    await stage.update(service_id, replicas=5)
    await stage.until(lambda: len(stage.in_engine("w0")) == 5)

    # The only manager that the node reaches is the one that goes on.
    stage.world.cut_off("w0", others)
    for other in others:
        stage.world.network.break_connections("w0", other)
    await stage.until(lambda: bool(stage.world.network.between("w0", old)))
    await asyncio.sleep(0.5)
    stage.world.resume(old)
    await asyncio.sleep(1.0)

    assert len(stage.in_engine("w0")) == 5


@story(workers=1)
async def test_a_task_that_hangs_while_it_starts_is_replaced_by_an_update(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 2, on_failure=pb.FAILURE_ACTION_CONTINUE))
    await stage.update(service_id, image="hang:2")
    await asyncio.sleep(20.0)
    assert {t.spec.container_spec.image for t in stage.running(service_id)} == {"ok:1"}

    await stage.update(service_id, image="ok:3")
    await stage.until_updated(service_id)

    assert {t.spec.container_spec.image for t in stage.running(service_id)} == {"ok:3"}


@story(workers=1)
async def test_start_first_runs_two_tasks_of_a_slot_at_most(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 2, port=0, image="stubborn:1", start_first=True))

    for number in range(2, 6):
        await stage.update(service_id, image=f"stubborn:{number}")
        await asyncio.sleep(1.0)

    await stage.until_updated(service_id)


@story(workers=2)
async def test_an_update_to_a_missing_image_stops_no_task_despite_a_leader_change(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 4, parallelism=2, constraints=("node.role==worker",)))
    before = {task.id for task in stage.running(service_id)}

    await stage.update(service_id, image="reject:2")
    stage.world.crash(stage.leader())
    await stage.until(lambda: stage.service(service_id).update_status.state == pb.UPDATE_STATE_PAUSED)

    assert stage.service(service_id).update_status.message.endswith(": no such image")
    await asyncio.sleep(10.0)
    assert {task.id for task in stage.running(service_id)} == before


@story(workers=1)
async def test_a_start_first_update_completes_on_a_node_with_room_for_only_one_task(stage: Scenario) -> None:
    spec = a_spec("web", 1, cpus=3, start_first=True, constraints=("node.role==worker",))
    service_id = await stage.create(spec)

    await stage.update(service_id, image="ok:2")
    await stage.until_updated(service_id, 20.0)

    assert _images(stage, service_id) == ["ok:2"]


@story(workers=1)
async def test_draining_a_node_during_updates_gives_no_slot_a_third_task(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 3, image="slow:1", parallelism=2, start_first=True))
    (first, *_) = stage.running(service_id)

    for number in range(2, 8):
        await stage.update(service_id, image=f"slow:{number}")
        await asyncio.sleep(1.5)
        await stage.set_node(first.node_id, availability=number % 2 + 1)

    await stage.set_node(first.node_id, availability=pb.NODE_AVAILABILITY_ACTIVE)
    await stage.until_updated(service_id)


@story(workers=1)
async def test_a_drained_node_is_emptied_and_gets_tasks_again_once_active(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 8, port=0))

    await stage.set_node("w0", availability=pb.NODE_AVAILABILITY_DRAIN)
    await stage.until(lambda: not stage.in_engine("w0") and len(stage.running(service_id)) == 8)
    await stage.set_node("w0", availability=pb.NODE_AVAILABILITY_ACTIVE)
    await stage.update(service_id, replicas=12)

    await stage.until(lambda: len(stage.in_engine("w0")) >= 3)


@story(workers=1)
async def test_a_returning_node_removes_the_tasks_of_a_service_removed_in_its_absence(
    stage: Scenario,
) -> None:
    service_id = await stage.create(a_spec("web", 4, constraints=("node.role==worker",)))

    stage.world.crash("w0")
    await stage.remove(service_id)
    await asyncio.sleep(5.0)
    assert len(stage.in_engine("w0")) == 4

    stage.world.start("w0")
    await stage.until(lambda: stage.world.hosts["w0"].engine.task_ids() == [])


@story(workers=2)
async def test_a_job_continues_under_new_leaders_and_repeats_nothing(stage: Scenario) -> None:
    spec = a_spec("job", 12, parallelism=2, runs_to_end=True)
    job_id = await stage.begin_service(spec)

    for _ in range(3):
        done = stage.completed(job_id)
        await stage.until(lambda done=done: stage.completed(job_id) > done)  # type: ignore[misc]
        leader = stage.leader()
        stage.world.crash(leader)
        await stage.until(lambda: stage.world.leader() is not None)
        stage.world.start(leader)

    await stage.until(lambda: stage.completed(job_id) == 12)
    assert stage.world.invariants.starts == len(stage.tasks(job_id)) == 12


@story()
async def test_a_cron_job_runs_once_per_period_across_leader_changes(stage: Scenario) -> None:
    spec = a_spec("job", runs_to_end=True)
    spec.mode.replicated_job.schedule.cron = "*/10 * * * * *"
    job_id = await stage.begin_service(spec)

    for _ in range(3):
        leader = stage.leader()
        stage.world.crash(leader)
        await asyncio.sleep(10.0)
        stage.world.start(leader)

    await stage.until(lambda: len(stage.tasks(job_id)) == 4)
    first, *later = sorted(task.created_at.seconds // 10 for task in stage.tasks(job_id))
    assert later == [first + 1, first + 2, first + 3]
    await stage.remove(job_id)


def _images(stage: Scenario, service_id: str) -> list[str]:
    return sorted(task.spec.container_spec.image for task in stage.running(service_id))


@story(workers=1)
async def test_a_rebalance_moves_tasks_to_a_reactivated_node(stage: Scenario) -> None:
    await stage.set_node("w0", availability=pb.NODE_AVAILABILITY_PAUSE)
    service_id = await stage.create(a_spec("web", 8, port=0))
    await stage.set_node("w0", availability=pb.NODE_AVAILABILITY_ACTIVE)

    await stage.update(service_id, rebalance=True)
    await stage.until(lambda: not stage.service(service_id).HasField("rebalance_asked"))

    assert sorted(len(stage.tasks_on(name)) for name in stage.world.hosts) == [2, 2, 2, 2]


@story()
async def test_autoscaling_follows_the_cpu_usage_of_tasks_up_and_down(stage: Scenario) -> None:
    service_id = await stage.create(a_spec("web", 2, port=0))
    for host in stage.world.hosts.values():
        host.engine.cpus_used = 0.9

    await stage.update(service_id, autoscale=pb.Autoscale(min=2, max=6, cpu_percent=45))
    await stage.until(lambda: len(stage.running(service_id)) == 6, 150.0)
    for host in stage.world.hosts.values():
        host.engine.cpus_used = 0.15
    await asyncio.sleep(200.0)
    assert len(stage.running(service_id)) == 6

    await stage.until(lambda: len(stage.running(service_id)) == 2, 300.0)
