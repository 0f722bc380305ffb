"""Where replicas run after crashes, failovers, updates and scaling, and what `status` says of it."""

import asyncio
from collections import Counter
from datetime import timedelta
from types import SimpleNamespace

from swarmlet.api import pb
from swarmlet.node.stopping import depart
from tests.sim.harness.operators.member_operator import MemberOperator, on_workers
from tests.sim.harness.story import story
from tests.simulated import Behaviour

BY_ZONE = "--placement-pref spread=node.labels.zone"
VOLUME = "--mount type=volume,src=data,dst=/data"
CRASHING = Behaviour(run_seconds=1.0, exit_code=1)


async def run(operator: MemberOperator, line: str) -> None:
    result = await operator.run(line)
    assert result.status == 0, result.stderr


async def create(operator: MemberOperator, name: str, flags: str = "") -> None:
    await run(operator, f"service create --no-resolve-image --name {name} --restart-delay 1s {flags} ok:1")


async def label_zones(operator: MemberOperator, zones: str) -> None:
    for number, zone in enumerate(zones):
        await run(operator, f"node update --label-add zone={zone} w{number}")


async def set_availability(operator: MemberOperator, availability: str, *nodes: str) -> None:
    for node in nodes:
        await run(operator, f"node update --availability {availability} {node}")


def tasks_of(operator: MemberOperator, name: str) -> list[pb.Task]:
    return [task for task in operator.running() if task.service_name == name]


def nodes_of(operator: MemberOperator, name: str) -> list[str]:
    return sorted(task.node_id for task in tasks_of(operator, name))


def behave(operator: MemberOperator, behaviour: Behaviour, *nodes: str) -> None:
    for node in nodes or operator.world.hosts:
        operator.world.hosts[node].engine.behaviour = lambda _: behaviour


def crash(operator: MemberOperator, *tasks: pb.Task) -> None:
    for task in tasks:
        operator.world.hosts[task.node_id].engine.end_task(task.id, 1)


def is_down(operator: MemberOperator, node: str) -> bool:
    return operator.world.invariants.truth.view.nodes.get(node).status.state == pb.NODE_STATE_DOWN


async def stop_daemon(operator: MemberOperator, node: str, *, is_shutdown: bool) -> None:
    daemon = SimpleNamespace(agent=operator.world.hosts[node].daemon.agent, manager=None, error="")
    await operator.world.in_process(
        node, lambda: depart(daemon, is_shutdown=is_shutdown, restart_grace=timedelta(seconds=10))
    )
    operator.world.crash(node, power=is_shutdown)


async def partition(operator: MemberOperator, node: str, seconds: float) -> None:
    operator.world.cut_off(node, [other for other in operator.world.hosts if other != node])
    await asyncio.sleep(seconds)
    operator.world.heal()


@story(on_workers)
async def test_replicas_that_all_crash_for_a_while_stay_on_different_nodes(operator: MemberOperator) -> None:
    await create(operator, "web", "--replicas 3")

    behave(operator, CRASHING)
    behave(operator, Behaviour(run_seconds=2.5, exit_code=1), "w2")
    crash(operator, *tasks_of(operator, "web"))
    await asyncio.sleep(16)
    behave(operator, Behaviour())
    await asyncio.sleep(10)

    assert nodes_of(operator, "web") == ["w0", "w1", "w2"]


@story(on_workers, {"replicas": 1}, {"replicas": 3})
async def test_a_replica_leaves_a_node_where_only_it_fails_even_without_task_history(
    operator: MemberOperator,
) -> None:
    await run(operator, "swarm update --task-history-limit 0")
    await create(operator, "web", f"--replicas {operator.case['replicas']}")
    task = tasks_of(operator, "web")[0]

    behave(operator, CRASHING, task.node_id)
    crash(operator, task)
    await asyncio.sleep(20)

    assert len(nodes_of(operator, "web")) == operator.case["replicas"]
    assert task.node_id not in nodes_of(operator, "web")


@story(on_workers)
async def test_a_replica_leaves_a_node_where_only_it_fails_with_a_growing_delay(
    operator: MemberOperator,
) -> None:
    behave(operator, Behaviour(start_seconds=20))
    behave(operator, CRASHING, "w0")

    await create(operator, "web", "-d --replicas 3 --restart-delay 5s --restart-max-delay 2m")
    await asyncio.sleep(600)

    assert sorted(set(nodes_of(operator, "web"))) == ["w1", "w2"]
    assert len(nodes_of(operator, "web")) == 3


@story(on_workers)
async def test_a_zone_keeps_its_replica_through_scaling_and_the_loss_of_a_node(
    operator: MemberOperator,
) -> None:
    await label_zones(operator, "abb")
    await create(operator, "web", f"--replicas 3 {BY_ZONE}")
    assert nodes_of(operator, "web") == ["w0", "w1", "w2"]

    await run(operator, "service scale web=8")
    await run(operator, "service scale web=2")
    in_a, in_b = nodes_of(operator, "web")
    assert (in_a, in_b == "w0", tasks_of(operator, "web")[0].slot) == ("w0", False, 1)

    operator.world.crash(in_b, power=True)
    await asyncio.sleep(15)
    assert nodes_of(operator, "web") == sorted({"w0", "w1", "w2"} - {in_b})


@story(on_workers)
async def test_scaling_down_a_service_with_data_ignores_its_spread_preference(
    operator: MemberOperator,
) -> None:
    await label_zones(operator, "abb")
    await create(operator, "web", f"--replicas 4 {BY_ZONE} {VOLUME}")
    await run(operator, "node update --label-add zone=b w0")
    await run(operator, "node update --label-add zone=a w1")
    await run(operator, "service scale web=3")
    assert nodes_of(operator, "web") == ["w0", "w1", "w2"]
    alone = tasks_of(operator, "web")[-1]
    await label_zones(operator, "".join("a" if f"w{number}" == alone.node_id else "b" for number in range(3)))

    await run(operator, "service scale web=2")

    assert alone.node_id not in nodes_of(operator, "web")


@story(on_workers)
async def test_an_update_keeps_a_replica_in_a_zone_with_room_for_one(operator: MemberOperator) -> None:
    await label_zones(operator, "abb")
    # The last slot is on w0, so that no later one can fill the gap.
    await set_availability(operator, "pause", "w0")
    await create(operator, "web", f"{BY_ZONE} --reserve-memory 5G")
    await set_availability(operator, "active", "w0")
    await run(operator, "service scale web=2")

    await run(operator, "service update --no-resolve-image --image ok:2 web")

    assert "w0" in nodes_of(operator, "web")


@story(on_workers)
async def test_a_parallel_update_keeps_replicas_evenly_spread_despite_a_slow_pull(
    operator: MemberOperator,
) -> None:
    await create(operator, "web", "--replicas 6 --update-parallelism 2")
    behave(operator, Behaviour(prepare_seconds=15, start_seconds=1), "w0")

    await run(operator, "service update --no-resolve-image --image ok:2 web")

    assert Counter(nodes_of(operator, "web")) == {"w0": 2, "w1": 2, "w2": 2}


@story(on_workers)
async def test_automatic_rebalancing_moves_nothing_to_a_node_whose_task_returns(
    operator: MemberOperator,
) -> None:
    await run(operator, "swarm update --rebalance on")
    await create(operator, "web", "--replicas 3")
    task_ids = {task.id for task in operator.running()}

    await partition(operator, "w0", 12)
    await asyncio.sleep(25)

    assert {task.id for task in operator.running()} == task_ids


@story(
    on_workers,
    {"flags": "--pin-volumes", "end": "crash"},
    {"flags": "--pin-volumes", "end": "reboot"},
    {"flags": "--pin-volumes", "end": "power"},
    {"flags": "", "end": "crash"},
)
async def test_a_pending_replica_does_not_take_the_resources_of_a_restarting_task_with_data(
    operator: MemberOperator,
) -> None:
    await create(operator, "web", "--replicas 2 --reserve-memory 5G")
    await create(operator, "db", f"{operator.case['flags']} {VOLUME} --reserve-memory 5G")
    await run(operator, "service scale -d web=3")
    (task,) = tasks_of(operator, "db")

    if operator.case["end"] == "crash":
        crash(operator, task)
    elif operator.case["end"] == "reboot":
        await stop_daemon(operator, task.node_id, is_shutdown=True)
    else:
        operator.world.crash(task.node_id, power=True)
    await asyncio.sleep(8)
    operator.world.start(task.node_id)
    await asyncio.sleep(15)

    assert nodes_of(operator, "db") == [task.node_id]


@story(on_workers, {"availability": "drain"}, {"availability": "pause"})
async def test_a_task_displaced_from_its_data_does_not_take_the_resources_of_another_with_data(
    operator: MemberOperator,
) -> None:
    await create(operator, "db", f"--pin-volumes {VOLUME} --reserve-memory 5G")
    await create(operator, "web", "--replicas 2 --mount type=volume,src=cache,dst=/cache --reserve-memory 5G")
    (task,), displaced = tasks_of(operator, "db"), tasks_of(operator, "web")[0]
    await run(operator, f"node update -d --availability {operator.case['availability']} {displaced.node_id}")
    crash(operator, displaced)
    await asyncio.sleep(5)

    crash(operator, task)
    await asyncio.sleep(5)

    assert nodes_of(operator, "db") == [task.node_id]


@story(on_workers)
async def test_a_task_with_data_that_is_not_restarted_frees_its_reserved_resources(
    operator: MemberOperator,
) -> None:
    await create(operator, "db", f"--pin-volumes {VOLUME} --reserve-memory 5G --restart-condition none")
    await create(operator, "web", "-d --replicas 3 --reserve-memory 5G")

    crash(operator, *tasks_of(operator, "db"))
    await asyncio.sleep(5)

    assert nodes_of(operator, "web") == ["w0", "w1", "w2"]


@story(on_workers, {"seconds": 10}, {"seconds": 45})
async def test_a_partitioned_task_with_data_keeps_its_address_for_30_seconds_on_a_full_network(
    operator: MemberOperator,
) -> None:
    await run(operator, "network create -d overlay --subnet 10.9.0.0/29 back")
    await create(operator, "db", f"--network back {VOLUME}")
    await create(operator, "web", "--network back --replicas 2")
    (task,) = tasks_of(operator, "db")

    await partition(operator, task.node_id, operator.case["seconds"])
    is_replaced = nodes_of(operator, "db") != []
    await asyncio.sleep(10)

    assert is_replaced == (operator.case["seconds"] > 30)
    assert (nodes_of(operator, "db") != [task.node_id]) == is_replaced


@story(on_workers, {"seconds": 40}, {"seconds": 58})
async def test_a_partitioned_task_with_data_may_return_until_its_replacement_is_prepared(
    operator: MemberOperator,
) -> None:
    await create(operator, "db", VOLUME)
    (task,) = tasks_of(operator, "db")
    behave(operator, Behaviour(prepare_seconds=20))

    await partition(operator, task.node_id, operator.case["seconds"])
    is_replaced = nodes_of(operator, "db") != []
    await asyncio.sleep(20)

    (running,) = tasks_of(operator, "db")
    assert is_replaced == (running.id != task.id) == (operator.case["seconds"] > 50)


@story(on_workers)
async def test_a_rebalance_waits_for_a_start_period(operator: MemberOperator) -> None:
    await set_availability(operator, "pause", "w1", "w2")
    await create(operator, "web", "--replicas 2 --health-cmd true --health-start-period 5m")
    await set_availability(operator, "active", "w1")
    behave(operator, Behaviour(start_seconds=125))

    await run(operator, "service rebalance web")

    assert nodes_of(operator, "web") == ["w0", "w1"]


@story(on_workers)
async def test_a_stopped_daemon_is_down_although_its_restart_grace_is_shorter_than_its_heartbeats(
    operator: MemberOperator,
) -> None:
    await run(operator, "swarm update --dispatcher-heartbeat 5s")
    await asyncio.sleep(2)

    await stop_daemon(operator, "w0", is_shutdown=False)
    await asyncio.sleep(12)
    assert not is_down(operator, "w0")
    await asyncio.sleep(6)

    assert is_down(operator, "w0")


@story(on_workers)
async def test_a_shorter_heartbeat_applies_at_once(operator: MemberOperator) -> None:
    for period in ("60s", "1s"):
        await run(operator, f"swarm update --dispatcher-heartbeat {period}")
        await asyncio.sleep(10)

    operator.world.crash("w0", power=True)
    await asyncio.sleep(5)

    assert is_down(operator, "w0")


@story(on_workers)
async def test_a_note_names_the_services_that_a_rebalance_would_take_off_one_node(
    operator: MemberOperator,
) -> None:
    await set_availability(operator, "pause", "w1", "w2")
    await create(operator, "web", "-d --replicas 2")
    await create(operator, "single", "-d")
    await create(operator, "bound", "-d --replicas 2 --constraint node.hostname==w0")
    await create(operator, "large", "-d --replicas 2 --reserve-memory 3G")
    await create(operator, "db", f"--replicas 2 {VOLUME}")
    assert operator.view_model().notes() == []

    await set_availability(operator, "active", "w1")
    assert "each of large, web run on one node" in operator.view_model().notes()[0]
    await create(operator, "ballast", "--reserve-memory 6G")
    view_model = operator.view_model()
    (note,) = view_model.notes()
    assert note.startswith("All replicas of web run on one node")
    assert (view_model.problems, "All replicas of web" in view_model.snapshot()) == ([], True)

    await run(operator, note.split('"')[1].removeprefix("swarmlet "))
    assert (nodes_of(operator, "web"), operator.view_model().notes()) == (["w0", "w1"], [])
