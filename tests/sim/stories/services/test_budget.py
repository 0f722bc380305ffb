"""`--max-unavailable` against every planned act, with the real commands. `budget_runs` searches further."""

import asyncio
import re
import sys
from unittest import mock

import pytest

from swarmlet.manager.orchestrator import budget
from tests.sim.harness.operators.member_operator import operating
from tests.sim.harness.operators.ssh_steps import REBOOT_SECONDS
from tests.sim.harness.runs.search import play, schedule_of, without_collection
from tests.sim.harness.story import run_story

ONE_SERVICE, A_GROUP = (3,), (1, 1, 1)
both_forms = pytest.mark.parametrize("replicas", [ONE_SERVICE, A_GROUP], ids=["one service", "a group"])


@pytest.fixture
def run_scenario(tmp_path):
    """Runs a story on three members that each have a host of their own."""

    def run(story, *, managers=1, workers=3, **settings):
        async def main():
            async with operating(tmp_path, managers=managers, workers=workers) as operator:
                if managers == 1:
                    await operator.run("node update --availability pause m0")
                await operator.start(**settings)
                try:
                    await story(operator)
                    assert operator.world.invariants.violations == []
                finally:
                    sys.stdout.write("\n".join(operator.world.invariants.history))

        with without_collection():
            run_story(main)

    return run


def host_of(operator, number):
    return operator.running()[number].node_id


async def drain(operator, host):
    result = await operator.run(f"node update --availability drain {host}")
    await asyncio.sleep(5.0)
    return result


async def follow_advice(operator, output):
    advice = re.findall(r"To go on anyway: swarmlet (.*?)(?:\n|$)", output)
    assert advice, output
    for line in dict.fromkeys(advice):
        assert (await operator.run(line)).status == 0


@both_forms
def test_an_update_a_secret_and_a_rollback_stop_one_member_at_a_time(run_scenario, replicas):
    async def story(operator):
        updated = await operator.deploy("--detach=false", "--wait-timeout", "15s", image="ok:2")
        assert updated.status == 0 and operator.images() == {"ok:2": 3}
        assert re.search(
            r"waiting: m_db\d?\.\d keeps running until m_db\d?\.\d has run for 10s", updated.stdout
        )

        assert (await operator.run("stack rollback m")).status == 0
        assert operator.images() == {"ok:1": 3}
        assert (await operator.run("secret update key FILE")).status == 0

        assert operator.fewest == 2 and operator.checker.stops == 9 and operator.is_at_rest()
        assert "WARNING" not in "".join(operator.story)

    run_scenario(story, replicas=replicas, parallelism=0)


@both_forms
def test_without_max_unavailable_the_same_update_stops_all_members(run_scenario, replicas):
    async def story(operator):
        await operator.deploy(image="ok:2")
        assert operator.fewest == 0

    run_scenario(story, replicas=replicas, parallelism=0, limit=None)


@both_forms
@pytest.mark.parametrize("action", ["pause", "rollback", "continue"])
def test_a_release_that_crashes_late_takes_down_one_replica_and_is_rolled_back(
    run_scenario, replicas, action
):
    async def story(operator):
        result = await operator.deploy(image="late:2")
        assert result.status == 1

        await operator.deploy(image="ok:1")

        assert operator.fewest == 2 and operator.images() == {"ok:1": 3}

    run_scenario(story, replicas=replicas, monitor="30s", failure_action=action)


@both_forms
def test_an_update_waits_for_a_member_that_is_down_and_continues_when_it_is_back(run_scenario, replicas):
    async def story(operator):
        away, name = host_of(operator, 2), operator.running()[2].name
        await drain(operator, away)

        result = await operator.deploy(image="ok:2")

        assert result.status == 1 and "Gave up waiting" in result.stderr
        assert f"keeps running until {name} is back, as at most 1 replica" in result.stderr
        assert operator.images() == {"ok:1": 2}
        await operator.run(f"node update --availability active {away}")
        await operator.until_at_rest()
        assert operator.fewest == 2 and operator.images() == {"ok:2": 3}

    run_scenario(story, replicas=replicas)


@both_forms
@pytest.mark.parametrize("number", [0, 2])
@pytest.mark.parametrize("seconds", [0.1, 10.0], ids=["still Ready", "Down"])
def test_an_update_just_after_a_power_loss_waits_and_continues_when_the_member_is_back(
    run_scenario, replicas, number, seconds
):
    async def story(operator):
        lost = host_of(operator, number)
        others = {task.id for task in operator.running() if task.node_id != lost}
        operator.world.crash(lost, power=True)
        await asyncio.sleep(seconds)

        await operator.deploy("--detach", image="ok:2")

        await asyncio.sleep(60.0)
        assert {task.id for task in operator.running() if task.node_id != lost} == others
        operator.world.start(lost)
        await asyncio.sleep(90.0)
        assert operator.images() == {"ok:2": 3} and operator.is_at_rest()

    run_scenario(story, replicas=replicas)


def test_a_drain_just_after_a_power_loss_waits(run_scenario):
    async def story(operator):
        drained = host_of(operator, 0)
        operator.world.crash(host_of(operator, 2), power=True)

        await drain(operator, drained)

        await asyncio.sleep(30.0)
        assert host_of(operator, 0) == drained

    run_scenario(story)


@both_forms
def test_the_advice_of_a_waiting_update_unblocks_it(run_scenario, replicas):
    async def story(operator):
        await drain(operator, host_of(operator, 0))
        result = await operator.deploy("--detach=false", "--wait-timeout", "10s", image="ok:2")

        await follow_advice(operator, result.stderr)

        await asyncio.sleep(40.0)
        assert operator.images() == {"ok:2": 2} and operator.fewest == 1 and not operator.waits()

    run_scenario(story, replicas=replicas)


@both_forms
def test_a_second_drain_waits_for_the_first_moved_replica_and_announces_the_wait(run_scenario, replicas):
    async def story(operator):
        first, second = host_of(operator, 0), host_of(operator, 1)
        assert "keeps running" not in (await drain(operator, first)).stderr

        result = await drain(operator, second)

        assert re.search(
            rf"WARNING: service m_db\d? keeps running on {second} until m_db\d?\.1 is", result.stderr
        )
        await asyncio.sleep(200.0)
        assert "keeps running until" in (await operator.run("service inspect --pretty m_db m_db2")).stdout
        await operator.run(f"node update --availability active {first}")
        await asyncio.sleep(20.0)
        assert second not in {task.node_id for task in operator.running()}
        assert operator.fewest == 2 and not operator.waits()

        await follow_advice(operator, (await drain(operator, first)).stderr)
        await asyncio.sleep(5.0)
        assert len(operator.running()) == 1

    run_scenario(story, replicas=replicas)


def test_a_prepared_replacement_leaves_the_only_free_node_to_the_missing_replica(run_scenario):
    async def story(operator):
        drained, lost = host_of(operator, 0), host_of(operator, 2)
        operator.crash_member(2)
        await asyncio.sleep(5.0)
        await operator.run("node update --availability active m0")
        await operator.deploy("--detach", image="ok:2")
        await asyncio.sleep(1.0)
        await drain(operator, drained)
        prepared = operator.world.invariants.truth.view.tasks.find("node", "m0")
        assert {task.name for task in prepared} == {"m_db.1"}

        operator.world.crash(lost, power=True)

        await asyncio.sleep(45.0)
        assert host_of(operator, 2) == "m0"
        await operator.run(f"node update --availability active {drained}")
        await operator.until_at_rest()
        assert operator.images() == {"ok:2": 3} and operator.fewest == 2 and operator.most_of_one == 1

    run_scenario(story, has_volumes=False, hostname="db{{.Task.Slot}}", monitor="20s")


def test_a_volume_move_ignores_the_budget(run_scenario):
    async def story(operator):
        await drain(operator, host_of(operator, 2))
        await operator.run("node update --availability active m0")

        result = await operator.run("volume move --wait-timeout 5s db-1 m0")

        assert "Volume db-1 is on m0" in result.stdout + result.stderr
        assert "exceeds the budget" in operator.world.invariants.violations.pop()

    run_scenario(story)


@both_forms
@pytest.mark.parametrize("command", ["reboot", "upgrade"])
def test_nodes_restart_one_at_a_time_and_wait_out_the_monitor_time(run_scenario, replicas, command):
    async def story(operator):
        start = operator.world.loop.time()

        result = await operator.run(f"node {command} w0 w1 w2")

        assert result.status == 0 and operator.fewest >= 2
        if command == "reboot":
            assert result.stderr.count("monitor time, up to 10s") == 3
            assert operator.world.loop.time() - start >= 3 * (REBOOT_SECONDS + 10)

    run_scenario(story, replicas=replicas)


@both_forms
def test_a_reboot_waits_for_a_member_that_is_down_until_its_advice_is_followed(run_scenario, replicas):
    async def story(operator):
        reboot = f"node reboot --wait-timeout 30s {host_of(operator, 1)}"
        await drain(operator, host_of(operator, 0))

        refused = await operator.run(reboot)

        assert refused.status == 1 and "is back, as at most 1 replica" in refused.stderr
        assert operator.fewest == 2
        await follow_advice(operator, refused.stderr)
        assert (await operator.run(reboot)).status == 0 and operator.fewest == 1

    run_scenario(story, replicas=replicas)


@pytest.mark.parametrize("command", ["reboot", "upgrade"])
def test_a_node_with_several_replicas_is_drained_within_the_budget_before_it_restarts(run_scenario, command):
    async def story(operator):
        result = await operator.run(f"node {command} w0")

        assert result.status == 0 and "draining" in result.stderr and "To go on anyway" in result.stderr
        assert operator.fewest >= 5 and operator.is_at_rest()
        assert "Active" in (await operator.run("node inspect --pretty w0")).stdout

    run_scenario(story, replicas=(6,), has_volumes=False, per_node=0)


def test_a_node_with_two_pinned_members_is_not_rebooted(run_scenario):
    async def story(operator):
        result = await operator.run("node reboot --wait-timeout 10s w0")

        assert result.status == 1 and "keeps running on w0, which has m_db." in result.stderr
        assert operator.fewest == 6

    run_scenario(story, replicas=(6,), per_node=0)


def test_a_rebalance_keeps_the_old_task_until_the_new_one_passes_its_monitor_time(run_scenario):
    async def story(operator):
        await operator.run("node update --availability active m0")
        await operator.run("service rebalance --detach")
        await asyncio.sleep(8.0)
        assert "until its successor has run for 10s" in operator.waits()[0]

        await operator.until_at_rest()
        assert operator.fewest == 6 and "m0" in {task.node_id for task in operator.running()}

    run_scenario(story, replicas=(6,), has_volumes=False, per_node=0, limit=0)


def test_a_rebalance_moves_members_with_slot_hostnames_one_by_one_and_runs_none_twice(run_scenario):
    async def story(operator):
        await operator.run("node update --availability active m0")
        await operator.run("service rebalance")
        await asyncio.sleep(60.0)

        assert [task.node_id for task in operator.running()].count("m0") == 2
        assert (operator.fewest, operator.most_of_one, operator.checker.stops) == (8, 1, 2)

    run_scenario(story, replicas=(9,), has_volumes=False, per_node=0, hostname="db{{.Task.Slot}}")


def test_a_new_secret_reaches_the_non_canary_tasks_one_at_a_time(run_scenario):
    async def story(operator):
        await operator.deploy(image="ok:2")
        await operator.run("secret update --detach key FILE")
        await asyncio.sleep(60.0)

        secrets = {task.spec.container_spec.secrets[0].secret_id for task in operator.running()}
        assert len(secrets) == 1 and operator.images() == {"ok:1": 2, "ok:2": 1} and operator.fewest == 2

    run_scenario(story, parallelism=0, extension={"update_canary": 1})


def test_a_member_that_never_starts_is_replaced_while_the_others_wait_for_it(run_scenario):
    async def story(operator):
        await operator.deploy("--detach", image="hang:2")
        await asyncio.sleep(30.0)

        assert (await operator.deploy(image="ok:3")).status == 0

        assert operator.fewest == 2

    run_scenario(story)


def test_a_rollback_keeps_the_budget_that_the_update_has_added(run_scenario):
    async def story(operator):
        await operator.deploy(image="ok:2", limit=1)

        result = await operator.run("service rollback m_db")

        assert "keeps its present --max-unavailable" in result.stderr
        assert operator.checker.stops == 6 and operator.images() == {"ok:1": 3}

    run_scenario(story, limit=None)


@pytest.mark.parametrize("delay_seconds", [0.0, 0.01, 1.0])
def test_a_new_leader_does_not_spend_the_budget_again(run_scenario, delay_seconds):
    async def story(operator):
        world = operator.world
        await operator.run("secret update --detach key FILE")
        for _ in range(3):
            stops = operator.checker.stops
            await world.until(lambda stops=stops: operator.checker.stops > stops, 30.0, poll_seconds=0.002)
            await asyncio.sleep(delay_seconds)
            world.crash(leader := world.leader().address)
            await asyncio.sleep(2.5)
            world.start(leader)
        await operator.until_at_rest()
        assert operator.fewest == 2

    run_scenario(story, replicas=A_GROUP, managers=3, workers=0)


def test_without_max_unavailable_updates_and_drains_first_say_how_many_members_remain(run_scenario):
    async def story(operator):
        first, second = host_of(operator, 0), host_of(operator, 1)
        notice = (
            "of the 3 replicas of service m_db will run {}, and each has data of its own: if they need a "
        )
        during, after = (
            notice.format(when) + "quorum, --max-unavailable" for when in ("during this update", "after this")
        )

        assert f"WARNING: 2 {during}" in (await operator.run("secret update key FILE")).stderr
        drained = await drain(operator, first)
        assert f"WARNING: 2 {after}" in drained.stderr
        assert f"WARNING: replica m_db.1 stops, and waits for {first}" in drained.stderr
        assert f"WARNING: 1 {during}" in (await operator.run("service update --force m_db")).stderr
        assert f"WARNING: 1 {during}" in (await operator.deploy(image="ok:2")).stderr
        assert "will run" not in (await operator.run("service update --detach --label-add a=b m_db")).stderr
        assert f"WARNING: 1 {after}" in (await drain(operator, second)).stderr

    run_scenario(story, limit=None)


def test_the_checker_detects_a_budget_that_ignores_the_monitor_time(run_scenario):
    async def story(operator):
        with mock.patch.object(budget, "_monitor_ns", lambda _: 0):
            await operator.deploy(image="ok:2")
        violations = operator.world.invariants.violations
        assert "a planned stop exceeds the budget" in violations[0]
        violations.clear()

    run_scenario(story, replicas=A_GROUP)


@pytest.mark.parametrize("seed", range(2))
def test_random_commands_and_faults_never_exceed_the_disruption_budget(seed):
    assert play(schedule_of("budget", seed)).violations == []
