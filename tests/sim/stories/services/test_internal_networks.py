"""A task on internal networks has a way out only while its service has a port or a route."""

import asyncio
from unittest import mock

from swarmlet.api import pb
from swarmlet.rules.services import updates
from tests.sim.harness.story import story
from tests.sim.stories.compose.overlays import swarm
from tests.sim.stories.services.updates import (
    ROLLBACK,
    WAITING_CREATE,
    WAITING_UPDATE,
    containers,
    run_all,
    state_of,
)

NETWORKS = ("network create -d overlay --internal sealed", "network create -d overlay open")
CREATE = f"{WAITING_CREATE} --replicas 2 --network sealed"


def ids_on_ingress(operator):
    return {
        task.id
        for task in containers(operator)
        if any(attachment.network.spec.ingress for attachment in task.networks_attachments)
    }


@story(swarm, {"removal": f"{WAITING_UPDATE} --publish-rm 80 web"}, {"removal": "service rollback web"})
async def test_tasks_are_replaced_when_the_last_port_is_removed(operator):
    await run_all(operator, *NETWORKS, f"{CREATE} ok:1", f"{WAITING_UPDATE} --publish-add 8080:80 web")
    assert len(ids_on_ingress(operator)) == 2

    await run_all(operator, operator.case["removal"])

    assert (len(containers(operator)), ids_on_ingress(operator)) == (2, set())


@story(swarm)
async def test_removing_the_last_port_is_held_at_the_canary(operator):
    await run_all(operator, *NETWORKS, f"{CREATE} --publish 8080:80 --update-canary 1 ok:1")

    await run_all(operator, f"{WAITING_UPDATE} --publish-rm 80 web")

    assert (len(ids_on_ingress(operator)), state_of(operator)) == (1, pb.UPDATE_STATE_HELD)


@story(swarm)
async def test_a_dry_run_of_removing_the_last_port_reports_that_tasks_are_replaced(operator):
    await run_all(operator, *NETWORKS, f"{CREATE} --publish 8080:80 ok:1")

    result = await operator.run(f"{WAITING_UPDATE} --dry-run --publish-rm 80 web")

    assert "2 replaced" in result.stdout, result.stdout


@story(swarm)
async def test_an_automatic_rollback_of_a_new_port_keeps_the_tasks_that_never_had_it(operator):
    await run_all(operator, *NETWORKS, f"{CREATE} {ROLLBACK} ok:1")
    ids_before = {task.id for task in containers(operator)}

    await operator.run(f"{WAITING_UPDATE} --publish-add 8080:80 --image reject:2 web")
    await asyncio.sleep(30)

    assert len(ids_before & {task.id for task in containers(operator)}) >= 1
    assert (len(containers(operator)), ids_on_ingress(operator)) == (2, set())


@story(
    swarm,
    {"flags": "--network open"},
    {"flags": "--publish 8443:443"},
    {"flags": "--publish mode=host,published=8081,target=81"},
)
async def test_tasks_that_have_other_external_connectivity_are_not_replaced(operator):
    await run_all(operator, *NETWORKS, f"{CREATE} --publish 8080:80 {operator.case['flags']} ok:1")
    ids_before = ids_on_ingress(operator)

    await run_all(operator, f"{WAITING_UPDATE} --publish-rm 80 web")

    assert ids_on_ingress(operator) == ids_before != set()
    assert "way out" not in (await operator.run("status")).stdout


@story(swarm)
async def test_tasks_that_an_older_leader_left_unisolated_are_kept_and_get_a_note(operator):
    await run_all(operator, *NETWORKS, f"{CREATE} --publish 8080:80 ok:1")
    ids_before = ids_on_ingress(operator)
    with mock.patch.object(updates, "leaves_ingress", return_value=False):
        await run_all(operator, f"{WAITING_UPDATE} --publish-rm 80 web")

    await run_all(operator, f"{WAITING_UPDATE} --label-add a=b web", "service scale web=3")
    status = await operator.run("status")

    assert ids_on_ingress(operator) == ids_before != set()
    assert (status.status, "service update --force web" in status.stdout) == (0, True)
    await run_all(operator, f"{WAITING_UPDATE} --force web")
    assert ids_on_ingress(operator) == set()
    assert "way out" not in (await operator.run("status")).stdout
