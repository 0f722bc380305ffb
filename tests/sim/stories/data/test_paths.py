"""Paths of a node hold the services of a project as volumes do, unless they are on a shared file system."""

import asyncio

from swarmlet.api.taskstate import is_running
from tests.sim.harness.checks.ledger import SHARE
from tests.sim.harness.operators.database_user import database
from tests.sim.harness.story import story
from tests.sim.harness.world.volumes import Copy

PATH = "/srv/db"


def nodes_of(user, service):
    return sorted(
        task.node_id for task in user.view.tasks if task.service_name == service and is_running(task)
    )


def tool(*constraints, volume="/srv/files:/files", **deploy):
    placement = {"constraints": [*constraints], **deploy.pop("placement", {})}
    return {"image": "tool:1", "volumes": [volume], "deploy": {"placement": placement, **deploy}}


@story(database, {"mount": PATH})
async def test_a_lost_path_is_listed_and_can_be_released_and_claimed_again(user):
    await user.operator.lose_node()
    listed = await user.run("volume ls --format {{.Name}},{{.Node}},{{.Claim}},{{.Services}}")
    assert (listed, user.ledger.servers()) == (f"{PATH},w0,pinned,shop_db\n", [])

    user.ledger.is_loss_allowed = True
    await user.run(f"volume release {PATH}")
    await user.operator.bring_back()
    await user.run("service restart WAIT DB")
    assert user.home() != "w0"

    user.ledger.is_loss_allowed = True
    await user.run(f"volume claim --force {PATH} w0")
    user.ledger.is_loss_allowed = True
    await user.run("service restart WAIT DB")
    assert user.home() == "w0"
    assert user.ledger.rows.startswith(b"row 1\n")


@story(database, {"mount": "data"})
async def test_new_services_and_their_volumes_go_to_the_node_that_has_files_at_their_path(user):
    home = user.home()
    user.engine(home).paths["/srv/files"] = Copy(b"files")
    others = {
        "reader": tool(volume="/srv/files:/files:ro", replicas=2),
        "writer": {**tool(), "volumes": ["/srv/files:/files", "other:/other"]},
        "mailer": tool(volume="other:/other"),
    }

    await user.operator.up(others=others)

    assert [node for name in others for node in nodes_of(user, f"shop_{name}")] == [home] * 4


@story(database, {"mount": PATH})
async def test_a_copy_of_a_path_can_be_claimed_after_its_node_was_removed(user):
    await user.operator.lose_node()
    await user.run("node rm w0")
    said = await user.run("service ps --no-trunc DB")
    user.engine("w1").paths[PATH] = Copy(user.ledger.rows)

    assert f'"swarmlet volume claim --force {PATH} NODE"' in said.replace('\\"', '"')
    await user.run(f"volume claim --force {PATH} w1")

    user.assert_keeps_all_rows()


@story(database, {"mount": PATH})
async def test_removing_a_path_removes_only_its_claim_and_only_when_it_is_unused(user):
    await user.operator.command(f"volume rm {PATH}")
    assert "is in use by service shop_db" in user.last.stderr
    await user.operator.command(f"volume move {PATH} w1")
    assert "volume claim --force PATH NODE" in user.last.stderr

    await user.run("stack rm shop")
    await user.run(f"volume rm {PATH}")

    assert await user.run("volume ls -q") == ""
    assert user.engine("w0").paths[PATH].data == user.ledger.rows


@story(database, {"mount": f"{SHARE}/db"})
async def test_a_shared_path_fails_over_but_only_to_a_node_that_has_mounted_it(user):
    user.engine("m0").has_share = False
    user.engine("m0").changed()

    await user.operator.lose_node()

    assert (user.home(), await user.run("volume ls -q")) == ("w1", "")
    user.assert_keeps_all_rows()


@story(database, {"mount": f"{SHARE}/db"})
async def test_a_task_waits_while_no_node_has_mounted_its_shared_path(user):
    def mount(is_mounted):
        for node in user.operator.world.hosts:
            user.engine(node).has_share = is_mounted
            user.engine(node).changed()

    mount(False)
    await user.operator.lose_node()
    assert "has not mounted the shared file system" in await user.run("service ps --no-trunc DB")

    mount(True)
    await asyncio.sleep(10)

    user.assert_keeps_all_rows()


@story(database, {"mount": PATH, "extension": {"pin_volumes": False}}, {"mount": PATH, "by_stack": True})
async def test_an_unpinned_path_fails_over_as_in_docker(user):
    user.ledger.is_loss_allowed = True

    await user.operator.lose_node()

    assert user.home() != "w0"


@story(database, {"mount": PATH, "by_stack": True})
async def test_the_next_up_pins_a_path_to_its_current_node_even_if_that_node_takes_no_tasks(user):
    await user.run("node update --availability pause w0")
    await user.operator.up(image="db:2")

    await user.run("node update --availability active w0")
    await user.up(image="db:2")

    user.assert_keeps_all_rows()


@story(database, {"mount": PATH})
async def test_services_that_mount_one_path_run_on_the_same_node(user):
    reader = {"image": "web:1", "volumes": ["/srv/files:/www:ro"]}

    await user.up(others={"a_reader": reader, "writer": tool(), "backup": tool(volume=f"{PATH}:/b:ro")})

    assert nodes_of(user, "shop_a_reader") == nodes_of(user, "shop_writer") != []
    assert nodes_of(user, "shop_backup") == ["w0"]


@story(database, {"mount": "data"})
async def test_services_and_replicas_that_are_kept_apart_each_have_their_own_path(user):
    members = tool(volume="/srv/member:/m", replicas=3, placement={"max_replicas_per_node": 1})
    others = {"one": tool("node.id==w0"), "two": tool("node.id==w1"), "members": members}

    def slots():
        return {
            task.name: task.node_id for task in user.view.tasks if "shop" in task.name and is_running(task)
        }

    await user.up(others=others)
    before = slots()
    await user.run("stack rm shop")
    await user.up(others={**others, "one": tool(), "two": tool()})

    assert nodes_of(user, "shop_members") == ["m0", "w0", "w1"]
    assert slots() == before


@story(database, {"mount": "data"})
async def test_an_added_replica_joins_the_data_of_a_path_that_was_mounted_at_another_target_before(user):
    def web(target, replicas):
        service = tool(volume=f"/srv/web:{target}", replicas=replicas, placement={"max_replicas_per_node": 2})
        return {"web": {**service, "x-swarmlet": {"single_writer": False}}}

    await user.up(others=web("/files", 1))
    await user.up(others=web("/uploads", 1))
    (home,) = nodes_of(user, "shop_web")

    await user.up(others=web("/uploads", 2))

    assert nodes_of(user, "shop_web") == [home, home]


@story(database, {"mount": "data", "by_stack": True})
async def test_replicas_that_run_on_several_nodes_stay_there_when_they_are_pinned(user):
    others = {"web": tool(replicas=3)}
    await user.operator.deploy(others=others)
    before = nodes_of(user, "shop_web")

    await user.up(others=others)
    await user.run("service restart WAIT shop_web")

    assert nodes_of(user, "shop_web") == before == ["m0", "w0", "w1"]


@story(database, {"mount": "data"})
async def test_a_service_that_reads_a_volume_and_a_path_finds_both_on_one_node(user):
    backup = {"image": "backup:1", "volumes": ["data:/db:ro", "/srv/files:/files:ro"]}

    await user.up(others={"app": tool(), "backup": {**backup, "depends_on": ["app"]}})

    assert nodes_of(user, "shop_app") == nodes_of(user, "shop_backup") == ["w0"]
