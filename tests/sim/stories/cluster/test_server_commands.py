"""Reboots, upgrades and removals of servers stop before they harm a service."""

import asyncio
import sys
from contextlib import asynccontextmanager
from datetime import timedelta
from types import SimpleNamespace
from unittest import mock

import pytest

from swarmlet.api import pb
from swarmlet.node.stopping import depart
from swarmlet.provision.host import Host
from tests.sim.harness.operators import lockstep
from tests.sim.harness.operators.member_operator import operating
from tests.sim.harness.story import story
from tests.simulated import Behaviour
from tests.simulated_sockets import SimulatedSockets, simulate_sockets

CREATE = "service create -d --no-resolve-image --name"
BOOT_SECONDS = 20.0


def orderly_reboots(world, after_restart=lambda name: None):
    """Unlike in `hosts_without_ssh`, a worker announces its shutdown with the daemon's own code."""
    boots = dict.fromkeys(world.hosts, 0)

    async def reboot(name):
        node = SimpleNamespace(agent=world.hosts[name].daemon.agent, manager=None, error="")
        with world.disturbed_for(BOOT_SECONDS):
            await world.in_process(name, lambda: depart(node, is_shutdown=True, restart_grace=timedelta(0)))
            world.crash(name, power=True)
        after_restart(name)
        world.loop.call_later(BOOT_SECONDS, world.start, name)
        await asyncio.sleep(BOOT_SECONDS)
        boots[name] += 1

    def step(host, name, *words):
        node = host.destination.host
        if name == "end_boot" and words == (f"boot-{boots[node]}",):
            lockstep.block_on(lambda: reboot(node))
        facts = {"system": "Linux"}
        return {**facts, "node": f"active,{node},simulated", "boot": f"boot-{boots[node]}"}

    return mock.patch.multiple(Host, _run=step, activate=lambda host: after_restart(host.destination.host))


@asynccontextmanager
async def swarm(_name, directory, **case):
    """The workers w0 and w1 run all tasks. Each has 8 GiB."""
    async with operating(directory, workers=2) as operator:
        operator.case = SimpleNamespace(**case)
        await operator.run("node update --availability pause m0")
        try:
            yield operator
        finally:
            sys.stdout.write("\n".join(operator.story))


async def given(operator, *lines):
    for line in lines:
        result = await operator.run(line)
        assert result.status == 0, result.stderr
        await asyncio.sleep(10)


async def create_on(operator, node, words):
    other = {"w0": "w1", "w1": "w0"}[node]
    await given(
        operator,
        f"node update --availability pause {other}",
        f"{CREATE} {words} ok:1",
        f"node update --availability active {other}",
    )


async def hostnames(operator):
    return (await operator.run("node ls --format {{.Hostname}}")).stdout.split()


@story(swarm)
async def test_a_multi_node_reboot_stops_before_an_unpinned_database_would_move_off_its_data(operator):
    flags = "--constraint node.role==worker --mount source=data,target=/data"
    await create_on(operator, "w1", f"db --reserve-memory 5G {flags}")
    await create_on(operator, "w0", "web --reserve-memory 4G")
    await given(operator, "node update --availability active m0")

    with orderly_reboots(operator.world):
        refused = await operator.run("node reboot w0 w1")
        await given(operator, "service update -d --pin-volumes db")
        repeated = await operator.run("node reboot w0 w1")

    assert refused.status == 1 and "w1 was not rebooted" in refused.stderr
    assert (repeated.status, repeated.stdout) == (0, "w1 was rebooted.\n")
    assert operator.running()[0].node_id == "w1"


BROKEN = {
    "no image": Behaviour(prepare_seconds=3, reject="No such image"),
    "hangs": Behaviour(start_seconds=3600),
    "crashes": Behaviour(run_seconds=3, exit_code=1),
}


@story(swarm, *({"name": name} for name in BROKEN))
async def test_a_server_is_not_removed_while_its_service_does_not_run_elsewhere(operator):
    await create_on(operator, "w0", "web")
    operator.world.hosts["w1"].engine.behaviour = lambda _: BROKEN[operator.case.name]

    results = [await operator.run("node rm --uninstall --wait-timeout 1m w0") for _ in range(2)]

    assert [result.status for result in results] == [1, 1] and "w0" in await hostnames(operator)


@story(
    swarm, {"remedy": "node update --availability active w0"}, {"remedy": "node rm --uninstall --force w0"}
)
async def test_both_remedies_for_a_failed_server_removal_work(operator):
    await create_on(operator, "w0", "web")
    operator.world.hosts["w1"].engine.behaviour = lambda _: BROKEN["no image"]
    assert "No such image" in (await operator.run("node rm --uninstall --wait-timeout 20s w0")).stderr

    await given(operator, operator.case.remedy)

    assert bool(operator.running()) == ("w0" in await hostnames(operator))


@story(
    swarm,
    {"flags": "--update-monitor 1m"},
    {"flags": "--replicas-max-per-node 1"},
    {"flags": "--restart-condition none"},
)
async def test_a_server_is_removed_if_its_services_keep_serving(operator):
    await given(
        operator, f"{CREATE} web --replicas 2 {operator.case.flags} ok:1", f"{CREATE} broken reject:1"
    )

    await given(operator, "node rm --uninstall --wait-timeout 20s w0")

    assert "w0" not in await hostnames(operator)


ON_EDGE = "node.labels.edge==true"
PLACEMENTS = {
    "global": (f"--mode global --constraint {ON_EDGE}", []),
    "constraint added later": ("", [f"service update -d --constraint-add {ON_EDGE} web"]),
    "no room": ("--reserve-memory 5G", [f"{CREATE} api --reserve-memory 5G ok:1"]),
    "constraint from the start": (f"--constraint {ON_EDGE}", []),
}


@story(swarm, *({"name": name} for name in PLACEMENTS))
async def test_the_only_server_that_can_run_a_service_is_not_removed(operator):
    flags, later = PLACEMENTS[operator.case.name]
    await given(operator, "node update --label-add edge=true w0")
    await create_on(operator, "w0", f"web {flags}")
    await given(operator, *later)

    result = await operator.run("node rm --uninstall w0")

    assert result.status == 1 and "without w0, service web stays down" in result.stderr
    assert "w0" in [task.node_id for task in operator.running()]


@story(
    swarm,
    {"name": "crashes", "command": "reboot"},
    {"name": "crashes", "command": "upgrade"},
    {"name": "does not start", "command": "reboot"},
    {"name": "does not start", "command": "upgrade"},
)
async def test_a_rolling_restart_stops_at_the_first_node_on_which_a_service_breaks(operator):
    await given(operator, f"{CREATE} web --replicas 2 --replicas-max-per-node 1 ok:1")
    crashes = operator.case.name == "crashes"
    broken = Behaviour(run_seconds=3, exit_code=1) if crashes else Behaviour(fail_start="cannot start")

    def break_new_tasks(name):
        operator.world.hosts[name].engine.behaviour = lambda _: broken

    with orderly_reboots(operator.world, break_new_tasks):
        result = await operator.run(f"node {operator.case.command} --wait-timeout 1m w0 w1")
    operator.count_from_now()
    await asyncio.sleep(20)

    assert (result.status, operator.fewest) == (1, 1), result.stdout + result.stderr


PAIR = f"{CREATE} web --replicas 2 --replicas-max-per-node 1"


@asynccontextmanager
async def listening_after(world, seconds_on):
    """Programs open port 80 after `seconds_on(node)`. Yields the counts of those that listen, over time."""
    sockets, due, counts = {}, {}, []

    def sockets_of(task):
        due.setdefault(task.id, world.time() + seconds_on(task.node_id))
        return sockets.setdefault(task.id, SimulatedSockets())

    async def run():
        while True:
            running = [task for host in world.hosts.values() for task in host.engine.running_task_ids()]
            listening = [task for task in running if task in due and due[task] <= world.time()]
            for task in listening:
                sockets[task].ports.add(80)
            counts.append(len(listening))
            await asyncio.sleep(0.5)

    programs = asyncio.create_task(run())
    with pytest.MonkeyPatch.context() as patch:
        simulate_sockets(patch, sockets_of)
        try:
            yield counts
        finally:
            programs.cancel()


@story(swarm, {"command": "reboot", "seconds": 90})
async def test_a_rolling_restart_waits_until_a_slow_starter_listens(operator):
    async with listening_after(operator.world, lambda _: operator.case.seconds) as counts:
        await given(operator, f"{PAIR} -p 8000:80 ok:1")
        await asyncio.sleep(operator.case.seconds)
        counts.clear()

        with orderly_reboots(operator.world):
            result = await operator.run(f"node {operator.case.command} w0 w1")

    assert (result.status, counts.count(0) / 2) == (0, 0)


@story(swarm)
async def test_a_server_is_not_removed_while_its_service_does_not_listen_elsewhere(operator):
    async with listening_after(operator.world, {"w0": 0, "w1": 9999}.get) as counts:
        await create_on(operator, "w0", "web -p 8000:80")

        result = await operator.run("node rm --uninstall w0")

    assert result.status == 1 and not counts[-1]


def set_behaviour(operator, behaviour, *names):
    for name in names or ("w0", "w1"):
        operator.world.hosts[name].engine.behaviour = lambda _: behaviour


@story(swarm, *({"state": state} for state in ("paused", "rolling", "migrating", "crashed once")))
async def test_a_rolling_reboot_stops_at_the_first_node_that_breaks_a_service_in_any_state(operator):
    await given(operator, f"{PAIR} ok:1")
    update = "service update -d --no-resolve-image"
    match operator.case.state:
        case "paused":
            await given(operator, f"{update} --image ok:2 --update-parallelism 2 --update-monitor 20s web")
            operator.crash_member(0)
            await asyncio.sleep(60)
            assert operator.services()[0].update_status.state == pb.UPDATE_STATE_PAUSED
        case "rolling":
            await given(operator, f"{update} --image ok:2 --update-delay 10m web")
        case "migrating":
            await given(operator, "node update --availability active m0")
            set_behaviour(operator, Behaviour(), "m0")
            await given(operator, f"{update} --image ok:2 --pre-start 'sleep 500' web")
            await given(operator, "node update --availability pause m0")
        case "crashed once":
            await given(operator, f"{update} --update-monitor 2m web")
            await asyncio.sleep(130)
            operator.crash_member(0)
            await asyncio.sleep(40)
    assert sum(not task.one_off for task in operator.running()) == 2
    broken = Behaviour(fail_start="cannot start")

    with orderly_reboots(operator.world, lambda name: set_behaviour(operator, broken, name)):
        result = await operator.run("node reboot --wait-timeout 1m w0 w1")

    serving = sum(not task.one_off for task in operator.running())
    assert (result.status, serving) == (1, 1), result.stderr


@story(
    swarm,
    {"command": "reboot", "seconds": 4, "exit_code": 1},
    {"command": "reboot", "seconds": 20, "exit_code": 1},
    {"command": "upgrade", "seconds": 4, "exit_code": 0},
)
async def test_a_rolling_restart_does_not_wait_for_a_service_that_was_in_a_crash_loop_before(operator):
    case = operator.case
    set_behaviour(operator, Behaviour(run_seconds=case.seconds, exit_code=case.exit_code))
    await given(operator, f"{PAIR} --restart-delay 1s ok:1")
    await asyncio.sleep(60)
    assert await operator.world.until(lambda: not operator.running(), 60, poll_seconds=0.2)
    assert await operator.world.until(lambda: len(operator.running()) == 2, 60, poll_seconds=0.2)

    with orderly_reboots(operator.world):
        result = await operator.run(f"node {case.command} --wait-timeout 1m w0 w1")

    assert result.status == 0 and "lack tasks already: web" in result.stderr, result.stderr


@story(swarm)
async def test_a_reboot_spares_the_last_healthy_replica_while_the_other_is_in_a_crash_loop(operator):
    set_behaviour(operator, Behaviour(run_seconds=20, exit_code=1), "w0")
    await given(operator, f"{PAIR} ok:1")
    await asyncio.sleep(50)

    with orderly_reboots(operator.world):
        result = await operator.run("node reboot --wait-timeout 20s w1")

    assert result.status == 1 and "w1 was not rebooted" in result.stderr, result.stderr


@story(
    swarm,
    {"seconds": 40, "exit_code": 0, "status": 0},
    {"seconds": 40, "exit_code": 1, "status": 1},
    {"seconds": 2, "exit_code": 0, "status": 1},
)
async def test_a_reboot_does_not_treat_a_periodic_worker_between_two_runs_as_broken(operator):
    case = operator.case
    set_behaviour(operator, Behaviour(run_seconds=case.seconds, exit_code=case.exit_code), "w0")
    await given(operator, f"{PAIR} ok:1")
    assert await operator.world.until(lambda: len(operator.running()) == 1, 60, poll_seconds=0.2)

    with orderly_reboots(operator.world):
        result = await operator.run("node reboot --wait-timeout 1m w1")

    assert result.status == case.status, result.stderr


@story(swarm, {"seconds": 0}, {"seconds": 7})
async def test_a_rolling_reboot_continues_if_a_worker_task_exits_just_before_its_node_reboots(operator):
    set_behaviour(operator, Behaviour(run_seconds=100), "w0")
    await given(operator, f"{PAIR} ok:1")
    assert await operator.world.until(lambda: len(operator.running()) == 1, 120, poll_seconds=0.5)
    await asyncio.sleep(operator.case.seconds)

    with orderly_reboots(operator.world):
        result = await operator.run("node reboot w0 w1")

    assert result.status == 0, result.stderr


@story(swarm, {"delay": "10m"})
async def test_a_server_is_removed_during_a_slow_update(operator):
    await given(
        operator,
        f"{CREATE} web --replicas 6 ok:1",
        f"service update -d --no-resolve-image --image ok:2 --update-delay {operator.case.delay} web",
    )

    result = await operator.run("node rm --uninstall --wait-timeout 1m w0")

    assert (result.status, len(operator.running())) == (0, 6), result.stderr


@story(swarm, {"flags": "--mode global"}, {"flags": "--replicas 2 --replicas-max-per-node 1"})
async def test_the_server_with_the_only_working_task_is_not_removed(operator):
    set_behaviour(operator, Behaviour(start_seconds=3600), "w1")
    await given(operator, f"{CREATE} web {operator.case.flags} ok:1")

    result = await operator.run("node rm --uninstall --wait-timeout 20s w0")

    assert result.status == 1 and "w0" in await hostnames(operator)


@story(swarm, {"name": "no image"}, {"name": "hangs"})
async def test_a_repeated_reboot_does_not_stop_the_last_working_replica(operator):
    await given(operator, f"{PAIR} ok:1")
    broken = BROKEN[operator.case.name]

    with orderly_reboots(operator.world, lambda name: set_behaviour(operator, broken, name)):
        results = [await operator.run("node reboot --wait-timeout 20s w0 w1") for _ in range(2)]

    assert results[1].status == 1 and operator.running(), [result.stderr for result in results]


@story(swarm)
async def test_a_repeated_reboot_spares_the_last_replica_beside_one_that_does_not_listen(operator):
    rebooted = set()
    async with listening_after(operator.world, lambda name: 99999 if name in rebooted else 0) as counts:
        await given(operator, f"{PAIR} -p 8000:80 ok:1")

        with orderly_reboots(operator.world, rebooted.add):
            results = [await operator.run("node reboot --wait-timeout 20s w0 w1") for _ in range(2)]

    assert (rebooted, counts[-1]) == ({"w0"}, 1), results[1].stderr


@story(swarm)
async def test_a_reboot_waits_for_the_other_replica_to_start(operator):
    set_behaviour(operator, Behaviour(start_seconds=40), "w1")
    await given(operator, f"{PAIR} ok:1")
    operator.count_from_now()

    with orderly_reboots(operator.world):
        result = await operator.run("node reboot w0")

    assert (result.status, operator.fewest) == (0, 1), result.stderr


def places(operator):
    return sorted(task.node_id for task in operator.running())


@story(swarm)
async def test_a_repeated_upgrade_spares_the_last_replica_beside_one_that_crashes(operator):
    await given(operator, f"{PAIR} ok:1")
    broken = Behaviour(run_seconds=4, exit_code=1)

    with orderly_reboots(operator.world, lambda name: set_behaviour(operator, broken, name)):
        await operator.run("node upgrade --wait-timeout 20s w0")
        await operator.world.until(lambda: "w0" not in places(operator), 120, poll_seconds=0.2)
        await operator.world.until(lambda: "w0" in places(operator), 120, poll_seconds=0.2)
        await asyncio.sleep(0.5)
        result = await operator.run("node upgrade --wait-timeout 20s w1")

    assert "not draining, as no other node runs web" in result.stderr and "w1" in places(operator)


@story(
    swarm,
    {"flags": "--mode global", "availability": "pause"},
    {"flags": "--replicas 2 --restart-condition none", "availability": "active"},
)
async def test_an_upgrade_keeps_tasks_that_would_not_return_after_a_drain(operator):
    case = operator.case
    await given(
        operator, f"{CREATE} web {case.flags} ok:1", f"node update --availability {case.availability} w0"
    )

    with orderly_reboots(operator.world):
        result = await operator.run("node upgrade --wait-timeout 20s w0")

    assert (result.status, places(operator)) == (0, ["w0", "w1"]), result.stderr


@story(
    swarm,
    {"flags": "--mode global", "availability": "pause", "notice": "w0 is paused"},
    {"flags": "--replicas 2 --restart-condition none", "availability": "active", "notice": "web on w0 stay"},
)
async def test_a_reboot_names_tasks_that_will_not_return_and_does_not_wait_for_them(operator):
    case = operator.case
    await given(
        operator, f"{CREATE} web {case.flags} ok:1", f"node update --availability {case.availability} w0"
    )

    with orderly_reboots(operator.world):
        result = await operator.run("node reboot --wait-timeout 20s w0 w1")

    assert result.status == 0 and "w0" not in places(operator) and case.notice in result.stderr, result.stderr


@story(swarm, {"away": 70})
async def test_a_canary_that_was_only_just_rescheduled_is_not_promoted(operator):
    await given(
        operator,
        f"{PAIR} --update-canary 1 --update-canary-wait 90s ok:1",
        "service update -d --no-resolve-image --image late:2 web",
    )
    (node,) = (task.node_id for task in operator.running() if "late" in task.spec.container_spec.image)
    await given(operator, f"node update -d --availability drain {node}")
    await asyncio.sleep(operator.case.away - 5)

    await given(operator, f"node update -d --availability active {node}")
    await asyncio.sleep(100)

    assert operator.images()["ok:1"] == 1


@story(swarm)
async def test_a_server_removal_does_not_wait_for_the_next_run_of_a_nightly_task(operator):
    set_behaviour(operator, Behaviour(run_seconds=2))
    await create_on(operator, "w0", "dump --restart-delay 24h")

    await given(operator, "node rm --uninstall --wait-timeout 20s w0")

    assert "w0" not in await hostnames(operator)


@story(swarm)
async def test_a_recovered_replica_does_not_offset_one_that_the_reboot_has_broken(operator):
    broken = Behaviour(fail_start="no")
    set_behaviour(operator, broken, "w1")
    await given(operator, f"{CREATE} web --mode global --restart-delay 1s ok:1")

    def swap(_name):
        set_behaviour(operator, broken, "w0")
        set_behaviour(operator, Behaviour(), "w1")

    with orderly_reboots(operator.world, swap):
        result = await operator.run("node reboot --force --wait-timeout 1m w0")

    assert result.status == 1 and "tasks of web are not running" in result.stderr, result.stderr
