"""An action applies to what its user saw and confirmed, or to nothing."""

import pytest

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.api.labels import STACK_LABEL
from swarmlet.dashboard.actions import ACTIONS
from swarmlet.dashboard.preconditions import versions_of
from tests.builders import a_cluster, a_config, a_network, a_node, a_secret, a_service, a_task
from tests.unit.dashboard.pages import the_pages

CHANGED = "has changed since you saw it"


@pytest.fixture
async def pages():
    """An operator's pages. The stack shop has been edited once, and shop_web can run only on node one."""
    web = a_service("shop_web")
    web.spec.labels[STACK_LABEL] = "shop"
    web.spec.task_template.placement.constraints.append("node.hostname==one")
    others = a_node("one", id="one"), a_node("two"), a_network("one"), a_secret("one"), a_config("one")
    async with the_pages(
        a_cluster(feature_level=FEATURE_LEVEL), web, a_task(web, node_id="one"), *others
    ) as pages:
        await pages.log_in(role=pb.ACCESS_ROLE_OPERATOR, name="ann")
        pages.node.control = lambda *_: pages.fixture.control.by(pb.Author(kind="token", name="ann"))
        assert (await pages.act("stack deploy", **await an_edit(pages)))[0] == 200
        yield pages


async def an_edit(pages):
    base = (await pages.get("/api/stack/shop"))[1]["file"]
    return {"id": "shop", "base": base, "file": base.replace("image:1", "image:11")}


@pytest.mark.parametrize("action", ACTIONS)
async def test_every_action_refuses_a_stale_object_version(pages, action):
    reference = {"service": "shop_web", "stack": "shop"}.get(action.split()[0], "one")
    body = await an_edit(pages) | {"id": reference, "replicas": 2}

    _, response = await pages.act(action, **body, seen={"another": "1"})

    assert CHANGED in response["error"]


async def test_a_drain_is_refused_after_a_colleague_has_paused_the_node(pages):
    seen = versions_of([pages.fixture.store.view.nodes.get("one")])
    assert (await pages.act("node update", id="one", availability="pause", seen=seen))[0] == 200

    _, response = await pages.act("node update", id="one", availability="drain", seen=seen)

    assert CHANGED in response["error"]


async def test_a_status_change_does_not_invalidate_an_action(pages):
    store = pages.fixture.store
    node, web = store.view.nodes.get("one"), store.view.services.by_name("shop_web")

    def report(transaction):
        with transaction.edit(node) as lost, transaction.edit(web) as paused:
            lost.status.state, paused.update_status.state = pb.NODE_STATE_DOWN, pb.UPDATE_STATE_PAUSED

    await store.update(report)

    assert (await pages.act("node update", id="one", availability="drain", seen=versions_of([node])))[
        0
    ] == 200
    assert (await pages.act("service rollback", id=web.id, seen=versions_of([web])))[0] == 200


async def test_an_edit_is_deployed_only_as_it_was_previewed(pages):
    edit = await an_edit(pages)
    _, outdated = await pages.post("/api/plan", edit)
    await pages.act("service update", id="shop_web", image="hotfix:1")
    _, present = await pages.post("/api/plan", edit)

    assert CHANGED in (await pages.act("stack deploy", **edit, seen=outdated["seen"]))[1]["error"]
    assert (await pages.act("stack deploy", **edit, seen=present["seen"]))[0] == 200


async def test_a_confirmation_covers_only_the_warnings_that_were_shown(pages):
    drain = {"id": "one", "availability": "drain"}

    _, response = await pages.act("node update", **drain, accepted=["another warning"])

    assert "shop_web stays down" in response["losses"][0]
    assert "losses" not in (await pages.act("node update", **drain, accepted=response["losses"]))[1]


async def test_a_rollback_first_shows_the_same_warnings_as_the_command_line():
    async with the_pages(a_service("web")) as pages:
        await pages.log_in(role=pb.ACCESS_ROLE_OPERATOR)
        for replicas in (2, 3):
            await pages.act("service scale", id="web", replicas=replicas)

        _, response = await pages.act("service rollback", id="web", askFirst=True)

    assert "only undoes the scaling" in response["losses"][0]
