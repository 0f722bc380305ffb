"""How tasks and services stop: new stop settings, services without replicas, and the wait of `network rm`."""

import asyncio
import re
from unittest import mock

import yaml

from swarmlet.api import pb
from swarmlet.api.taskstate import is_occupying
from swarmlet.client import attention
from tests.sim.harness.story import story
from tests.sim.stories.services.stopping import CREATE, UPDATE, succeeds, swarm
from tests.simulated import Behaviour, NoProxy

KILLED = 137


def exit_code(operator, task):
    return operator.world.hosts[task.node_id].engine.task(task.id).exit_code


# ---- history


@story(swarm, {"case": ""}, {"case": "--restart-max-attempts 3"})
async def test_a_stopped_service_keeps_failed_tasks_within_the_history_limit_and_can_still_start(
    operator,
):
    def set_behaviour(behaviour):
        for host in operator.world.hosts.values():
            host.engine.behaviour = lambda _: behaviour

    async def failures():
        await asyncio.sleep(5)
        return (await operator.run("service ps --no-trunc db")).stdout.count("non-zero exit (3)")

    set_behaviour(Behaviour(run_seconds=1.0, exit_code=3))
    await succeeds(operator, f"{CREATE} --detach {operator.case} ok:1")
    await asyncio.sleep(120)

    await succeeds(operator, "service scale db=0")
    assert await failures() >= 4
    await succeeds(operator, "swarm update --task-history-limit 1")
    assert await failures() == 1

    set_behaviour(Behaviour())
    await succeeds(operator, "service scale db=1")
    assert (len(operator.running()), await failures()) == (1, 1)
    await succeeds(operator, "status")


# ---- stop settings


@story(swarm, {"case": f"{UPDATE} --image ok:2 db"}, {"case": "service scale db=0"})
async def test_a_command_reports_only_the_tasks_that_were_killed_while_it_waited(operator):
    await succeeds(operator, f"{CREATE} --replicas 2 ok:1")

    assert "2 tasks of db did not exit within 10s" in await succeeds(operator, operator.case)
    assert "killed" not in await succeeds(operator, f"{UPDATE} --force --stop-grace-period 20s db")


@story(swarm, {"case": (10, 4, 4)}, {"case": (10, 99, 10)}, {"case": (60, 99, 30)}, stop_seconds=8.0)
async def test_open_requests_delay_the_stop_signal_but_do_not_shorten_the_grace_period(operator):
    period, request_seconds, delay = operator.case
    await succeeds(operator, f"{CREATE} --stop-grace-period {period}s ok:1")
    (old,) = operator.running()

    with mock.patch.object(NoProxy, "wait_for_requests", lambda *_: asyncio.sleep(request_seconds)):
        await succeeds(operator, f"{UPDATE} --detach --force db")
        await asyncio.sleep(delay + 7)
        assert exit_code(operator, old) is None
        await asyncio.sleep(3)

    assert exit_code(operator, old) == 0


@story(swarm, {"case": "--force"}, {"case": "--image ok:2 --update-order start-first"})
async def test_an_update_grants_its_longer_grace_period_to_the_tasks_that_it_stops(operator):
    await succeeds(operator, f"{CREATE} --stop-grace-period 3s ok:1")
    (old,) = operator.running()

    said = await succeeds(operator, f"{UPDATE} --stop-grace-period 60s {operator.case} db")
    await asyncio.sleep(20.0)

    assert exit_code(operator, old) == 0 and "grace" not in said


@story(swarm, stop_seconds=200.0, managers=3)
async def test_a_successor_waits_out_the_grace_period_despite_a_rollback_and_a_new_leader(operator):
    await succeeds(operator, f"{CREATE} --stop-grace-period 3s ok:1")
    (old,) = operator.running()
    await succeeds(operator, f"node update --availability pause {old.node_id}")
    operator.count_from_now()

    await succeeds(operator, f"{UPDATE} --detach --stop-grace-period 5m db")
    await asyncio.sleep(10.0)
    await succeeds(operator, "service rollback --detach db")
    operator.world.crash(operator.world.leader().address)
    await asyncio.sleep(220.0)

    assert (exit_code(operator, old), operator.most_of_one, len(operator.running())) == (0, 1, 1)


@story(swarm)
async def test_a_shorter_grace_period_does_not_apply_to_running_tasks_and_the_command_says_so(operator):
    await succeeds(operator, f"{CREATE} --stop-grace-period 60s ok:1")
    (old,) = operator.running()

    said = await succeeds(operator, f"{UPDATE} --stop-grace-period 3s db")

    assert exit_code(operator, old) == 0
    assert "the shorter stop grace period is for the new tasks: those that run now still get 1m0s" in said
    (new,) = operator.running()
    await succeeds(operator, "service restart db")
    assert exit_code(operator, new) == KILLED


@story(swarm, stop_seconds=0.0)
async def test_a_new_stop_signal_applies_to_old_tasks_only_if_the_image_is_unchanged(operator):
    def signal_for(task):
        return operator.world.hosts[task.node_id].engine.known[task.id].stop_signal

    await succeeds(operator, f"{CREATE} ok:1")
    (first,) = operator.running()
    assert "signal" not in await succeeds(operator, f"{UPDATE} --stop-signal SIGINT db")
    (second,) = operator.running()

    said = await succeeds(operator, f"{UPDATE} --stop-signal SIGQUIT --image ok:2 db")

    assert (signal_for(first), signal_for(second)) == ("SIGINT", "")
    assert "the new stop signal is for the new tasks: those that run now still get SIGINT" in said


@story(swarm, stop_seconds=0.0)
async def test_the_warning_about_a_new_stop_signal_comes_before_the_update(operator):
    await succeeds(operator, f"{CREATE} ok:1")
    images = {}

    def note_image(warnings, _prefix):
        (service,) = operator.services()
        images.update(dict.fromkeys(warnings, service.spec.task_template.container_spec.image))

    with mock.patch.object(attention, "warn_first", note_image):
        said = await succeeds(operator, f"{UPDATE} --stop-signal SIGQUIT --image ok:2 db")

    assert [image for text, image in images.items() if "stop signal" in text] == ["ok:1"]
    assert "stop signal" not in said


# ---- services without a fixed number of replicas

KINDS = {
    "global": {"deploy": {"mode": "global"}},
    "autoscaled": {"x-swarmlet": {"autoscale": {"min": 2, "max": 3, "cpu": 70, "window": "2m"}}},
    "scheduled": {"deploy": {"mode": "replicated-job"}, "x-swarmlet": {"cron": "* * * * *"}},
    "scheduled-global": {"deploy": {"mode": "global-job"}, "x-swarmlet": {"cron": "* * * * *"}},
}


async def follow(operator, advice):
    """Runs both commands of the advice, and checks that they stop the service and bring it back."""

    async def has_tasks():
        return await operator.world.until(
            lambda: any(map(is_occupying, operator._view.tasks)), 70.0, poll_seconds=0.2
        )

    stop, start = re.findall(r'"swarmlet (.*?)"', advice)
    before = operator.services()[0].spec
    assert await has_tasks()

    await succeeds(operator, stop)
    await asyncio.sleep(5.0)
    assert not await has_tasks()

    await succeeds(operator, start)
    assert await has_tasks()
    assert operator.services()[0].spec.mode == before.mode


@story(swarm, *({"case": kind} for kind in KINDS), stop_seconds=0.0)
async def test_compose_stop_gives_working_advice_for_services_without_fixed_replicas(operator):
    file = operator.directory / "compose.yaml"
    file.write_text(yaml.safe_dump({"services": {"agent": {"image": "ok:1", **KINDS[operator.case]}}}))
    await succeeds(operator, f"stack deploy --resolve-image never --detach=false -c {file} app")

    result = await operator.run("compose -p app stop")

    assert result.status == 1
    await follow(operator, result.stderr)


@story(swarm, {"case": "service scale db=0"}, {"case": f"{UPDATE} --replicas 0 db"}, stop_seconds=0.0)
async def test_scaling_a_global_service_to_zero_is_refused_with_working_advice(operator):
    await succeeds(operator, f"{CREATE} --mode global --mount source=data,target=/data ok:1")
    await succeeds(operator, "node update --availability pause w0")

    result = await operator.run(operator.case)

    assert result.status == 1
    await follow(operator, result.stderr)


# ---- network rm


async def remove_service_on_network(operator):
    """Returns the node of its task, which needs `stop_seconds` from now on."""
    await succeeds(operator, "network create --driver overlay back")
    await succeeds(operator, f"{CREATE} --network back --stop-grace-period 5m ok:1")
    (task,) = operator.running()
    assert "in use by service db" in (await operator.run("network rm back")).stderr
    await succeeds(operator, "service rm db")
    return task.node_id


@story(swarm, stop_seconds=200.0)
async def test_network_rm_waits_for_the_task_of_a_removed_service_and_names_its_node(operator):
    node = await remove_service_on_network(operator)

    said = await succeeds(operator, "network rm back")

    assert said == f"Waiting: network back is in use by task db.1 on {node}, which is still stopping\n"
    assert operator._view.networks.by_name("back") is None


@story(swarm, managers=3)
async def test_remove_network_in_the_control_api_waits_for_tasks_across_a_leader_change(operator):
    await remove_service_on_network(operator)
    world = operator.world
    follower = next(each for each in world.managers() if each is not world.leader())
    world.loop.call_later(3.0, world.crash, world.leader().address)

    request = pb.RemoveNetworkRequest(network_id="back")
    await world.in_process(follower.address, lambda: follower.control.remove_network(request))

    assert operator._view.networks.by_name("back") is None


@story(swarm, stop_seconds=2000.0)
async def test_network_rm_times_out_a_minute_after_the_kill_is_due_and_prune_does_not_wait(operator):
    # The container outlives its kill, like one that is stuck in the kernel.
    with mock.patch("tests.simulated.grace_period_ns", return_value=2000 * 10**9):
        node = await remove_service_on_network(operator)
        began = operator.world.time()

        await succeeds(operator, "network prune --force")
        assert operator.world.time() - began < 1
        result = await operator.run("network rm back")

    assert 30 + 300 + 60 <= operator.world.time() - began < 30 + 300 + 62
    assert result.status == 1 and f"daemon: network back is in use by task db.1 on {node}" in result.stderr


@story(swarm)
async def test_network_rm_stops_waiting_for_a_node_that_goes_down_and_its_advice_works(operator):
    node = await remove_service_on_network(operator)
    operator.world.crash(node, power=True)
    began = operator.world.time()

    result = await operator.run("network rm back")

    assert result.status == 1 and f"db.1 on {node}, which is down" in result.stderr
    assert operator.world.time() - began < 10
    await succeeds(operator, *re.findall(r'"swarmlet (.*?)"', result.stderr))
    await succeeds(operator, "network rm back")
