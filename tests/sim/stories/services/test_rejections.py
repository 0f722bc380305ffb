"""Updates of a service whose folder, image or port only some nodes have."""

import asyncio
import sys
from collections import Counter
from contextlib import asynccontextmanager

from swarmlet.api import pb
from tests.sim.harness.operators.member_operator import operating
from tests.sim.harness.story import story
from tests.simulated import Behaviour

MISSING = 'bind source path does not exist: /site (invalid mount config for type "bind")'
FOLDER = "type=bind,source=/site,target=/site,readonly"
CREATE = "service create --no-resolve-image --name web"
UPDATE = "service update --no-resolve-image"


@asynccontextmanager
async def swarm(_name, directory, *, flags="", **options):
    """Workers run the tasks. Those in `lacking` have neither a folder /site nor the image ok:local."""
    async with operating(directory, **{"workers": 2, **options}) as operator:
        operator.lacking, operator.rejected, operator.flags = set(), [], flags

        def behaviour(task):
            container = task.spec.container_spec
            if task.node_id in operator.lacking and (container.mounts or container.image == "ok:local"):
                operator.rejected.append(task.node_id)
                return Behaviour(reject=MISSING if container.mounts else "No such image: ok:local (denied)")
            return Behaviour(start_seconds=1.0, run_seconds=1.0 if task.one_off else None)

        for host in operator.world.hosts.values():
            host.engine.behaviour = behaviour
        for name in operator.world.manager_names:
            await operator.run(f"node update --availability pause {name}")
        try:
            yield operator
            assert operator.world.invariants.violations == []
        finally:
            sys.stdout.write("\n".join(operator.story))


async def succeeds(operator, line):
    result = await operator.run(line)
    assert result.status == 0, result.stderr


def placed(operator):
    return Counter(task.node_id for task in operator.running())


@story(
    swarm,
    {"flags": ""},
    {"flags": "--update-order start-first"},
    {"flags": "--placement-pref spread=node.id"},
)
async def test_a_node_that_lacks_the_bind_source_gets_no_task_in_later_updates(operator):
    operator.lacking = {"w0"}
    await succeeds(operator, "swarm update --task-history-limit 1")
    await succeeds(operator, f"{CREATE} --replicas 2 --mount {FOLDER} {operator.flags} ok:1")

    for release in range(2, 6):
        await succeeds(operator, f"{UPDATE} --image ok:{release} web")

    assert (placed(operator), operator.rejected) == ({"w1": 2}, ["w0"])


@story(swarm, managers=3)
async def test_a_new_leader_remembers_which_node_rejected_a_task(operator):
    operator.lacking = {"w0"}
    await succeeds(operator, f"{CREATE} --replicas 2 --mount {FOLDER} ok:1")

    operator.world.crash(operator.world.leader().address)
    await asyncio.sleep(15.0)
    await succeeds(operator, f"{UPDATE} --image ok:2 web")

    assert operator.rejected == ["w0"]


@story(
    swarm,
    {"flags": "--update-failure-action rollback"},
    {"flags": "--update-parallelism 2 --restart-max-attempts 1"},
    {"flags": "--update-canary 1 --update-canary-wait 1s"},
    {"flags": "--pre-start true"},
    workers=4,
)
async def test_an_update_continues_at_the_one_node_that_has_the_image(operator):
    await succeeds(operator, "swarm update --task-history-limit 0")
    await succeeds(operator, f"{CREATE} --replicas 2 {operator.flags} ok:1")
    for able in ("w3", "w0"):
        operator.lacking = {"w0", "w1", "w2", "w3"} - {able}
        operator.count_from_now()

        await succeeds(operator, f"{UPDATE} --force --image ok:local web")
        await operator.until_at_rest()

        assert (placed(operator), operator.images()) == ({able: 2}, {"ok:local": 2})
        assert operator.fewest >= ("parallelism" not in operator.flags)


@story(swarm)
async def test_an_update_reuses_the_old_tasks_host_port_rather_than_a_rejecting_node(operator):
    operator.lacking = {"w0"}
    await succeeds(operator, f"{CREATE} --mount {FOLDER} --publish mode=host,target=80,published=80 ok:1")

    await succeeds(operator, f"{UPDATE} --image ok:2 web")

    assert (placed(operator), operator.images()) == ({"w1": 1}, {"ok:2": 1})


@story(swarm)
async def test_a_writable_bind_folder_is_pinned_to_the_node_where_it_exists(operator):
    await succeeds(operator, f"{CREATE}-other --constraint node.id==w1 ok:1")
    operator.lacking = {"w0"}
    mount = "type=bind,source=/site,target=/site"

    await succeeds(operator, f"{CREATE} --wait-timeout 20s --pin-volumes --mount {mount} ok:1")

    assert (placed(operator), operator.rejected) == ({"w1": 2}, ["w0"])
    assert [claim.spec.node_id for claim in operator._view.volume_claims] == ["w1"]


@story(swarm, {"workers": 2}, {"workers": 7})
async def test_a_folder_that_no_node_has_fails_the_update_soon_and_the_error_names_a_node(operator):
    await succeeds(operator, f"{CREATE} --replicas 2 ok:1")
    before = operator.running()
    operator.lacking = set(operator.world.hosts)

    result = await operator.run(f"{UPDATE} --mount-add {FOLDER} web")

    assert result.status == 1 and f" on {operator.rejected[-1]}: {MISSING}" in result.stderr
    assert len(operator.rejected) == len(set(operator.rejected)) == min(len(operator.world.hosts) - 1, 5)
    assert operator.services()[0].update_status.state == pb.UPDATE_STATE_PAUSED
    assert operator.running() == before

    operator.lacking.remove("w1")
    operator.lacking -= {f"w{number}" for number in range(2, 7)}
    await succeeds(operator, f"{UPDATE} web")


@story(swarm)
async def test_an_update_fails_if_the_other_node_has_no_room(operator):
    await succeeds(operator, f"{CREATE}-big --reserve-cpu 4 --constraint node.id==w1 ok:1")
    await succeeds(operator, f"{CREATE} --reserve-cpu 1 ok:1")
    operator.lacking = {"w0"}

    result = await operator.run(f"{UPDATE} --mount-add {FOLDER} web")

    assert result.status == 1 and f"web.1 on w0: {MISSING}. The update is paused" in result.stderr


@story(swarm, workers=3)
async def test_replicas_spread_once_the_folder_was_made_on_all_nodes(operator):
    operator.lacking = set(operator.world.hosts)
    result = await operator.run(f"{CREATE} --replicas 3 --wait-timeout 10s --mount {FOLDER} ok:1")
    assert result.status == 1 and "web.1 on w" in result.stderr

    operator.lacking = set()
    await operator.until_at_rest()
    assert placed(operator) == {"w0": 1, "w1": 1, "w2": 1}

    await succeeds(operator, f"{UPDATE} --replicas 6 --image ok:2 web")
    assert placed(operator) == {"w0": 2, "w1": 2, "w2": 2}


@story(
    swarm,
    {"flags": "service rebalance web"},
    {"flags": "service restart web"},
    {"flags": f"{UPDATE} --mount-rm /site web"},
    {"flags": "node update --availability drain w1"},
)
async def test_a_rejecting_node_is_retried_on_request_or_when_no_other_node_is_left(operator):
    operator.lacking = {"w0"}
    await succeeds(operator, f"{CREATE} --replicas 2 --mount {FOLDER} ok:1")
    operator.lacking = set()

    await succeeds(operator, operator.flags)
    await asyncio.sleep(30.0)

    assert placed(operator)["w0"] == (2 if "drain" in operator.flags else 1)


@story(swarm)
async def test_a_new_service_with_sticky_volumes_leaves_a_node_that_rejects_it(operator):
    operator.lacking = {"w0"}
    await succeeds(operator, "service create --no-resolve-image --constraint node.hostname==w1 ok:1")

    await succeeds(
        operator, f"{CREATE} --sticky-volumes --mount {FOLDER} --mount source=data,target=/data ok:1"
    )

    assert (placed(operator)["w0"], operator.rejected) == (0, ["w0"])


@story(swarm, {"workers": 3})
async def test_a_rebalance_prefers_a_free_node_to_one_that_has_rejected_the_service(operator):
    operator.lacking = {"w0"}
    await succeeds(operator, "service create --no-resolve-image --constraint node.hostname==w2 ok:1")
    await succeeds(operator, "node update --availability pause w2")
    await succeeds(operator, f"{CREATE} --replicas 4 --mount {FOLDER} ok:1")
    await succeeds(operator, "node update --availability active w2")

    await operator.run("service rebalance web")

    nodes = Counter(task.node_id for task in operator.running() if task.service_name == "web")
    assert nodes == {"w1": 2, "w2": 2}


@story(swarm)
async def test_a_spread_preference_keeps_no_replica_on_a_node_where_it_keeps_failing(operator):
    operator.world.hosts["w0"].engine.behaviour = lambda _: Behaviour(run_seconds=1, exit_code=1)

    await succeeds(operator, f"{CREATE} --detach --replicas 2 --placement-pref spread=node.id ok:1")
    await asyncio.sleep(240)

    assert placed(operator) == {"w1": 2}
