"""Each remedy that a refusal prints is carried out as it is printed. Then the same command keeps all rows."""

import re
from unittest import mock

from swarmlet.api import pb
from swarmlet.backups.repository import Restic
from swarmlet.backups.restic import layout
from tests.sim.harness.checks.ledger import SHARE
from tests.sim.harness.operators.database_user import database
from tests.sim.harness.story import story
from tests.sim.harness.world.volumes import Copy

PATH = "/srv/db"
LABEL = "node.labels.db==true"


def way(text, beginning, end=r"(?:; |\. [A-Z]|\n)"):
    """The one of several remedies that begins with these words."""
    found = re.search(f"{re.escape(beginning)}.*?{end}", text)
    assert found, f"no remedy begins with {beginning!r}"
    return found[0]


RENAMES = {
    "data": "other",
    "./data": "./var/db",
    "./site": "./www",
    PATH: "/srv/postgres",
    "/srv/to-a-volume": "data",
    "other": PATH,
    f"{SHARE}/db": f"{SHARE}/postgres",
    "": "data",
}
RENAMED = [{"mount": old, "has_files": old == "./site"} for old in RENAMES]


# ---- new names


@story(database, *RENAMED)
async def test_data_is_copied_to_a_new_name_and_the_old_copy_is_then_refused(user):
    old = user.operator.checkout.mount
    said = await user.refusal(user.operator.up(mount=RENAMES[old]))

    await user.follow(way(said, "stop it"))
    await user.up(mount=RENAMES[old])

    user.assert_keeps_all_rows()
    assert "without the data in" in await user.refusal(user.operator.up(mount=old))
    assert "without the data in" in await user.refusal(user.operator.command("stack rollback --force shop"))


@story(database, {"mount": "data"})
async def test_a_copy_that_was_made_while_the_service_ran_is_refused_until_it_is_redone(user):
    said = await user.refusal(user.operator.up(mount="other"))
    await user.follow(way(said, "copy the data"))

    said = await user.refusal(user.operator.up(mount="other"))
    await user.follow(way(said, "stop it"))
    await user.up(mount="other")

    user.assert_keeps_all_rows()


@story(database, {"mount": "data"}, {"mount": "./data"}, {"mount": PATH})
async def test_an_early_copy_is_still_refused_once_the_service_is_stopped_or_down(user):
    new = RENAMES[user.operator.checkout.mount]
    await user.follow(way(await user.refusal(user.operator.up(mount=new)), "copy the data"))
    user.ledger.write()

    await user.run("service scale WAIT DB=0")
    assert "was copied while" in await user.refusal(user.operator.up(mount=new))
    await user.run("stack rm shop")
    said = await user.refusal(user.operator.up(mount=new))
    assert "was copied while" in said

    await user.follow(said)
    await user.up(mount=new)

    user.assert_keeps_all_rows()


@story(database, {"mount": "data"}, {"mount": "./data"}, {"mount": PATH})
async def test_the_original_of_a_copy_is_refused_after_the_project_was_down(user):
    old = user.operator.checkout.mount
    await user.follow(way(await user.refusal(user.operator.up(mount=RENAMES[old])), "stop it"))
    await user.up(mount=RENAMES[old])
    user.ledger.write()
    await user.run("stack rm shop")

    said = await user.refusal(user.operator.up(mount=old))
    assert "without the newer data" in said
    await user.follow(said)
    await user.up(mount=old)
    await user.run("stack rm shop")
    await user.up(mount=old)

    user.assert_keeps_all_rows()


@story(database, {"mount": "data"}, {"mount": "./data"})
async def test_a_project_renamed_back_to_its_first_name_may_not_start_on_outdated_data(user):
    await user.run("stack rm shop")
    await user.follow(way(await user.refusal(user.operator.up(project="store")), "copy the data"))
    await user.up(project="store")
    await user.run("stack rm store")

    assert 'write "name: store"' in await user.refusal(user.operator.up(project="shop"))

    await user.up("--allow-data-loss", project="shop")
    await user.run("stack rm shop")
    await user.up(project="shop")


@story(database, {"mount": "data"}, {"mount": "./data"}, {"mount": PATH})
async def test_data_is_copied_to_a_new_name_after_the_project_was_down(user):
    new = RENAMES[user.operator.checkout.mount]
    await user.run("stack rm shop")
    said = await user.refusal(user.operator.up(mount=new))

    await user.follow(way(said, "copy the data"))
    await user.up(mount=new)

    user.assert_keeps_all_rows()


@story(database, {"mount": "data"}, {"mount": "./data"}, {"mount": "./site", "has_files": True})
async def test_a_project_in_a_renamed_folder_keeps_its_data_with_the_advised_name(user):
    await user.run("stack rm shop")
    said = await user.refusal(user.operator.up(project="store"))

    await user.up(project="store", top={"name": re.search(r'write "name: (\w+)"', said)[1]})

    user.assert_keeps_all_rows()


@story(database, {"mount": "data"}, {"mount": "./data"}, {"mount": "./site", "has_files": True})
async def test_a_renamed_project_gets_a_copy_of_its_data(user):
    await user.run("stack rm shop")
    said = await user.refusal(user.operator.up(project="store"))

    await user.follow(way(said, "copy the data"))
    await user.up(project="store")

    user.assert_keeps_all_rows()


@story(database, {"mount": "data"}, {"mount": "./data"})
async def test_a_one_off_task_does_not_start_a_renamed_project_on_new_volumes(user):
    await user.run("stack rm shop")
    said = await user.refusal(user.operator.up(project="store"))
    folder = user.operator._directory / "store"
    run = f"compose --project-directory {folder} run --interactive=false --pull=never db migrate"

    assert way(said, "without the data") in await user.refusal(user.operator.command(run))


@story(database, {"mount": "data"})
async def test_a_renamed_project_is_offered_the_data_of_production_and_of_staging(user):
    user.ledger.is_loss_allowed = True
    await user.up(project="staging")
    await user.run("stack rm shop staging")

    said = await user.refusal(user.operator.up(project="store"))

    assert sorted(re.findall(r'write "name: (\w+)"', said)) == ["shop", "staging"]


@story(database, {"mount": "data"})
async def test_a_staging_copy_is_not_advised_to_use_the_project_name_in_its_compose_file(user):
    preview = f"compose --project-directory {user.operator._directory / 'shop'} -p staging up --dry-run"

    assert "shop_data" not in await user.run(f"{preview} --pull=never")

    await user.run("stack rm shop")
    assert 'use "--project-name shop"' in await user.refusal(user.operator.command(f"{preview} --pull=never"))


@story(database, {"mount": "data"})
async def test_an_old_checkout_is_pointed_to_the_newest_data_after_two_renames(user):
    await user.follow(way(await user.refusal(user.operator.up(mount="other")), "stop it"))
    await user.up(mount="other")
    await user.run("stack rm shop")
    await user.follow(way(await user.refusal(user.operator.up(project="store")), "copy the data"))
    await user.up(project="store")
    await user.run("stack rm store")

    said = await user.refusal(user.operator.up(project="shop", mount="data"))
    assert re.findall(r"has left in volume (\w+)", said) == ["store_other", "shop_other"]
    await user.run("volume rm --node w0 shop_other")
    await user.follow(await user.refusal(user.operator.up(project="shop", mount="data")))
    await user.up(project="shop", mount="data")

    user.assert_keeps_all_rows()


@story(database, {"mount": "data"})
async def test_a_new_project_with_a_new_volume_is_warned_of_its_services_data(user):
    await user.run("stack rm shop")
    user.ledger.is_loss_allowed = True

    assert "with data in volume shop_data" in await user.up(project="store", mount="other")


@story(database, {"mount": "./data"})
async def test_a_second_checkout_is_refused_beside_a_stopped_project_and_warned_beside_a_running_one(user):
    await user.run("service scale WAIT DB=0")
    assert 'write "name: shop"' in await user.refusal(user.operator.up(project="shop-main"))

    await user.run("service scale WAIT DB=1")
    user.ledger.is_loss_allowed = True

    assert 'write "name: shop"' in await user.up(project="shop-main")


@story(database, {"mount": "data"}, {"mount": "./data"}, {"mount": "./site", "has_files": True})
async def test_another_project_with_the_same_layout_starts_empty_and_leaves_existing_data_alone(user):
    await user.run("stack rm shop")
    said = await user.refusal(user.operator.up(project="blog", image="blog:1"))

    await user.follow(way(said, "To start empty"))
    await user.up(project="blog", image="blog:1")
    await user.up(project="shop", image="db:1")

    user.assert_keeps_all_rows()
    files = user.view.services.by_name("blog_db").spec.task_template.container_spec.configs
    assert bool(files) == user.operator.checkout.has_files


@story(database, {"mount": "data"}, {"mount": PATH})
async def test_a_renamed_service_replaces_its_orphan(user):
    said = await user.refusal(user.operator.up(name="postgres"))

    await user.up(re.search(r"and (--\S+) removes it first", said)[1], name="postgres")

    user.assert_keeps_all_rows()


@story(database, {"mount": PATH, "by_stack": True})
async def test_a_constraint_places_a_renamed_service_on_the_node_with_its_unpinned_path(user):
    said = await user.refusal(user.operator.up("--remove-orphans", name="postgres"))

    await user.up("--remove-orphans", name="postgres", constraint=re.search(r"constraint (\S+)", said)[1])

    user.assert_keeps_all_rows()


# ---- going back


@story(database, {"mount": "data"}, {"mount": "./data"}, {"mount": PATH})
async def test_switching_back_to_a_mount_that_has_the_data_is_not_refused(user):
    old = user.operator.checkout.mount
    user.ledger.write()
    await user.up("--allow-data-loss", mount=RENAMES[old])

    said = await user.up(mount=old)

    assert "which has data already" in said
    assert user.ledger.rows.startswith(b"row 1\n")


@story(database, {"mount": "data"})
async def test_switching_to_an_existing_empty_volume_is_refused_until_data_is_copied(user):
    user.engine("w0").volumes["shop_other"] = Copy()
    user.engine("w0").changed()
    await user.run("volume ls -q")

    said = await user.refusal(user.operator.up(mount="other"))
    await user.follow(way(said, "stop it"))
    await user.up(mount="other")

    user.assert_keeps_all_rows()


@story(database, {"mount": PATH, "by_stack": True}, {"mount": "data", "by_stack": True})
async def test_a_constraint_returns_a_service_to_the_node_that_it_was_drained_from(user):
    await user.operator.drain()
    assert user.home() != "w0"

    await user.operator.deploy(constraint="node.hostname==w0")

    assert "which has data already" in user.last.stderr
    assert user.ledger.rows.startswith(b"row 1\n")


@story(database, {"mount": PATH, "by_stack": True}, {"mount": "data", "by_stack": True})
async def test_a_service_that_was_pinned_to_the_empty_copy_is_told_how_to_get_its_data_back(user):
    await user.operator.drain()
    await user.operator.up(constraint="node.hostname==w0")

    user.ledger.is_loss_allowed = True
    await user.follow(way(user.last.stderr, "would not meet its constraints"))
    await user.up(constraint="node.hostname==w0")

    assert user.home() == "w0"
    assert user.ledger.rows.startswith(b"row 1\n")


# ---- nodes

UNPINNED = [{"mount": "data", "by_stack": True}, {"mount": PATH, "by_stack": True}]


@story(database, *UNPINNED, {"by_stack": True})
async def test_a_refused_reboot_succeeds_once_the_service_is_pinned_as_advised(user):
    said = await user.refusal(user.operator.command("node reboot w0"))

    await user.follow(said)
    await user.run("node reboot w0")

    user.assert_keeps_all_rows()


@story(database, *UNPINNED, {"by_stack": True})
async def test_a_pinned_service_can_be_stopped_and_started(user):
    await user.operator.command("compose -f FILE -p shop stop WAIT")
    if user.last.status:
        await user.follow(user.last.stderr)
        await user.run("compose -f FILE -p shop stop WAIT")

    await user.run("compose -f FILE -p shop start WAIT")

    user.assert_keeps_all_rows()


@story(database, *UNPINNED, {"by_stack": True})
async def test_a_refused_reboot_succeeds_once_pinning_is_explicitly_turned_off(user):
    assert "--pin-volumes=false" in await user.refusal(user.operator.command("node reboot w0"))

    await user.run("service update WAIT --pin-volumes=false DB")
    user.ledger.is_loss_allowed = True

    await user.run("node reboot w0")


@story(database, *UNPINNED)
async def test_a_refused_restart_succeeds_once_the_paused_node_is_activated(user):
    await user.run("node update --availability pause w0")
    said = await user.refusal(user.operator.command("service restart WAIT DB"))

    await user.follow(said)
    await user.run("service restart WAIT DB")

    user.assert_keeps_all_rows()


@story(database, {"mount": PATH, "by_stack": True})
async def test_a_recreated_service_returns_to_its_path_through_a_constraint(user):
    said = await user.run("service rm DB")
    constraint = re.search(r"Afterwards, give the new service the constraint (node.hostname==\w+)", said)[1]

    await user.up(settings={"placement": {"constraints": [constraint]}})

    user.assert_keeps_all_rows()


@story(database, {"mount": "data", "extension": {"sticky_volumes": True}})
async def test_an_update_refused_for_a_full_node_succeeds_once_resources_are_freed(user):
    await user.run(
        "service create -d --no-resolve-image --name hog --constraint node.id==w0 --reserve-cpu 4 x"
    )
    needs = {"resources": {"reservations": {"cpus": "1"}}}
    said = await user.refusal(user.operator.up(settings=needs))
    assert "first let w0 run it (insufficient resources on that node: 1 CPU)" in said

    await user.run("service rm hog")
    await user.up(settings=needs)

    user.assert_keeps_all_rows()


@story(database, {"mount": "data"}, {"mount": PATH}, {}, *UNPINNED)
async def test_data_is_moved_before_its_node_is_removed(user):
    said = await user.refusal(user.operator.command("node rm --uninstall WAIT w0"))
    is_path = "stop its services" in said

    await user.run(f"service scale WAIT DB={int(not is_path)}")
    await user.follow(said)
    await user.run("service scale WAIT DB=1")
    await user.run("node rm --uninstall WAIT w0")

    user.assert_keeps_all_rows()


@story(database, {"mount": "data"}, {"mount": PATH})
async def test_data_that_nothing_needs_is_released_before_its_node_is_removed(user):
    await user.run("stack rm shop")
    said = await user.refusal(user.operator.command("node rm --uninstall WAIT w0"))

    await user.follow(way(said, "If nothing needs it"))

    await user.run("node rm --uninstall WAIT w0")


@story(
    database,
    *({"mount": mount, "settings": {"mode": "global"}, "constraint": LABEL} for mount in ("data", PATH)),
)
async def test_the_data_of_a_global_service_is_copied_to_its_new_node(user):
    said = await user.refusal(user.operator.up(constraint="node.hostname==w1"))

    await user.run("node update --label-rm db w0")
    await user.follow(way(said, "copy the data"))
    await user.up(constraint="node.hostname==w1")
    await user.run("node rm --uninstall WAIT w0")

    user.assert_keeps_all_rows()


def with_backups(user):
    """Stands in for restic, with a backup of each volume that has all rows."""

    async def snapshots(*_):
        names = ("shop_data", "shop_other")
        return [
            pb.BackupSnapshot(id=name, kind=layout.VOLUME, service="shop_db", volume=name) for name in names
        ]

    async def restore(*_, node_id, mounts):
        user.engine(node_id).volumes[mounts[0].source] = Copy(user.ledger.rows)
        user.engine(node_id).changed()

    return mock.patch.multiple(Restic, snapshots=snapshots, run=restore)


@story(database, {"mount": "data", "has_backup": True})
async def test_a_volume_is_restored_before_its_dead_node_is_removed(user):
    await user.operator.lose_node()
    said = await user.refusal(user.operator.command("node rm --uninstall WAIT w0"))

    with with_backups(user):
        await user.follow(said)
    await user.run("node rm --uninstall WAIT w0")

    user.assert_keeps_all_rows()


@story(database, {"mount": "data"}, {"mount": PATH})
async def test_changing_a_mount_is_refused_until_the_node_with_its_data_is_back(user):
    await user.operator.lose_node()
    assert "until w0 is back" in await user.refusal(user.operator.up(mount="other"))

    await user.operator.bring_back()
    await user.follow(way(await user.refusal(user.operator.up(mount="other")), "stop it"))
    await user.up(mount="other")

    user.assert_keeps_all_rows()


@story(database, {"mount": "data", "more_mounts": ["other:/logs"], "has_backup": True})
async def test_a_service_with_two_volumes_comes_back_from_a_dead_host(user):
    await user.operator.lose_node()
    with with_backups(user):
        said = await user.run("volume restore WAIT shop_data")
        shown = await user.run("service ps --no-trunc DB")
        await user.follow(way(said, "is there too"))

    assert "volume restore --node w1 shop_other" in shown
    user.assert_keeps_all_rows()


@story(database, {"settings": {"mode": "global"}, "constraint": LABEL})
async def test_a_global_service_gets_a_name_for_its_anonymous_volume(user):
    assert "mount a named volume there" in await user.refusal(user.operator.up(image="db:2"))
    said = await user.refusal(user.operator.up(image="db:2", mount="data"))

    await user.follow(way(said, "copy the data"))
    # A global service cannot be stopped, so what it writes after the copy stays behind.
    await user.up(image="db:2", mount="data")

    assert user.ledger.rows.startswith(b"row 1\n")


# ---- second writers


@story(database, {"mount": "data"}, {"mount": PATH})
async def test_a_sidecar_may_drop_its_mount_once_it_was_deployed_read_only(user):
    def sidecar(*volumes):
        return {"backup": {"image": "backup:1", "volumes": [*volumes]}}

    mount = f"{user.operator.checkout.mount}:/backup"
    await user.up(others=sidecar(mount))
    assert "first deploy the mount as read-only" in await user.refusal(user.operator.up(others=sidecar()))

    await user.up(others=sidecar(f"{mount}:ro"))
    await user.up(others=sidecar())

    user.assert_keeps_all_rows()


@story(database, {"mount": "data"}, {"mount": PATH})
async def test_a_second_writer_is_refused_unless_read_only_or_single_writer_is_off(user):
    def twins(option="", **more):
        volumes = [f"{user.operator.checkout.mount}:/files{option}"]
        twin = {"image": "tool:1", "volumes": [f"{user.operator.checkout.mount}:/files"]}
        return {"one": twin, "two": {**twin, "volumes": volumes, **more}}

    assert "mount it read-only in one of them" in await user.refusal(user.operator.up(others=twins()))

    await user.up(others=twins(":ro"))
    await user.up(others=twins(**{"x-swarmlet": {"single_writer": False}}))

    user.assert_keeps_all_rows()


@story(database, {"mount": PATH})
async def test_several_writers_of_a_path_are_refused_unless_single_writer_is_off(user):
    for edits in ({"settings": {"replicas": 2}}, {"order": "start-first"}):
        assert "single_writer: false" in await user.refusal(user.operator.up(**edits))
    user.ledger.is_loss_allowed = True

    await user.up(settings={"replicas": 2}, order="start-first", extension={"single_writer": False})


@story(database, {"mount": "data", "order": "start-first"})
async def test_a_start_first_service_gets_a_warning_when_a_host_path_is_added(user):
    def tool(image, *volumes):
        return {"image": image, "volumes": [*volumes], "deploy": {"update_config": {"order": "start-first"}}}

    async def warned(**others):
        await user.up(others=others)
        text = "".join(user.operator.outcomes[-1].warnings)
        return re.findall(r"two tasks of service shop_(\w+) write to path (\S+)", text)

    first = {"old": tool("old:1"), "new": tool("new:1", "/srv/a:/a", "/srv/b:/b:ro", "/var/log:/log")}
    assert await warned(**first) == [("new", "/srv/a")]
    assert await warned(old=tool("old:1", "/srv/c:/c"), new=first["new"]) == [("old", "/srv/c")]


@story(database, mount=PATH, order="start-first")
async def test_each_update_and_rollback_that_overlaps_on_a_path_warns_but_is_not_refused(user):
    both = "use --update-order stop-first --rollback-order stop-first"
    assert both in await user.up(image="db:2")
    assert both in await user.run("service rollback WAIT DB")
    assert both in await user.run("secret update WAIT shop_password FILE")
    assert OVERLAP not in await user.run("service update WAIT --label-add a=b DB")
    assert OVERLAP not in await user.run("service scale WAIT DB=0")
    assert OVERLAP not in await user.run("service scale WAIT DB=1")


@story(database, mount=PATH, order="start-first")
async def test_a_rollback_reports_the_update_order_that_it_keeps(user):
    await user.run("service update WAIT --update-order stop-first --image db:2 DB")

    said = await user.run("service rollback WAIT DB")

    assert "keeps --update-order stop-first," in said and f"{OVERLAP} {PATH} during a rollback," in said


@story(database, mount=PATH, order="start-first", extension={"single_writer": False})
async def test_returning_to_a_single_writer_of_a_path_requires_stop_first(user):
    assert OVERLAP in await user.refusal(user.operator.up(extension={}))
    await user.up(extension={}, order="stop-first", image="db:2")

    assert KEEPS_BOTH in await user.run("service rollback WAIT DB")

    user.assert_keeps_all_rows()


KEEP_TASKS_APART = (
    {"more_mounts": ["other:/other"]},
    {"keys": {"ports": [{"target": 80, "published": 8000, "mode": "host"}]}},
    {"settings": {"placement": {"max_replicas_per_node": 1}}},
)
KEEPS_BOTH = "keeps --update-order stop-first --rollback-order stop-first,"
OVERLAP = "with start-first, two tasks of service shop_db write to path"


@story(database, *KEEP_TASKS_APART, mount=PATH)
async def test_start_first_needs_no_flag_while_the_old_task_has_to_leave_its_node_first(user):
    assert "WARNING" not in await user.up(order="start-first")
    await user.up(image="db:2")

    user.assert_keeps_all_rows()
    assert OVERLAP in await user.refusal(user.operator.up(more_mounts=[], keys={}, settings={}))


# With a volume, `compose up` makes it a single writer, which stops first on any node.
@story(database, *KEEP_TASKS_APART[1:], mount=f"{SHARE}/db")
async def test_start_first_on_a_shared_path_is_refused_even_if_tasks_use_different_nodes(user):
    assert OVERLAP in await user.refusal(user.operator.up(order="start-first"))


@story(database, mount=PATH)
async def test_start_first_on_a_path_is_refused_if_only_the_new_task_has_a_host_port(user):
    assert OVERLAP in await user.refusal(user.operator.up(order="start-first", **KEEP_TASKS_APART[1]))


@story(database, mount=PATH)
async def test_adding_the_first_volume_makes_the_update_stop_the_old_task_first(user):
    assert OVERLAP not in await user.up(order="start-first", **KEEP_TASKS_APART[0])

    user.assert_keeps_all_rows()


@story(database, mount=PATH)
async def test_start_first_on_a_path_is_refused_for_rollbacks_too(user):
    said = await user.refusal(user.operator.up(settings={"rollback_config": {"order": "start-first"}}))

    assert f"{OVERLAP} {PATH} during a rollback," in said
    assert "use --rollback-order stop-first (in a stack: deploy.rollback_config.order)" in said


@story(database, *({"mount": PATH, "order": "start-first", **each} for each in KEEP_TASKS_APART[1:]))
async def test_a_rollback_does_not_bring_back_start_first_on_a_path(user):
    await user.up(order="stop-first", image="db:2", keys={}, settings={})

    assert KEEPS_BOTH in await user.run("service rollback WAIT DB")
    await user.run("service update WAIT --replicas-max-per-node 0 --image db:3 DB")

    user.assert_keeps_all_rows()


@story(database, mount=PATH)
async def test_a_stopped_service_is_warned_of_start_first_too(user):
    await user.run("service scale WAIT DB=0")

    assert OVERLAP in await user.run("service update WAIT --update-order start-first DB")


@story(
    database, {"mount": "data"}, {"mount": PATH, "extension": {"single_writer": False}}, order="start-first"
)
async def test_a_rollback_brings_back_start_first_where_it_is_safe_or_intended(user):
    user.ledger.is_loss_allowed = True
    await user.up(order="stop-first")

    await user.run("service rollback WAIT DB")

    spec = user.view.services.by_name("shop_db").spec
    assert spec.update_config.order == spec.rollback_config.order == pb.UPDATE_ORDER_START_FIRST


@story(database, {"mount": "data"}, {"mount": PATH}, constraint=LABEL)
async def test_a_drain_does_not_send_data_to_a_node_that_the_constraints_exclude(user):
    said = await user.run("node update --availability drain HERE")
    assert "no other node meets its constraints" in said

    await user.run("node update --label-add db=true w1")
    await user.follow(way(said, "Once one does", end="\n"))

    user.assert_keeps_all_rows()


# ---- imported services

HELD = "--label swarmlet.hold=node.hostname==w0 --constraint node.hostname==w0"
WAITS = "node.labels.swarmlet.waits-for==w0"


@story(database, {"mount": "data"})
async def test_a_rollback_of_an_imported_service_does_not_restore_its_import_hold_constraint(user):
    await user.run(f"service create -d --no-resolve-image --name app {HELD} --constraint {WAITS} app:1")
    await user.run(f"service update WAIT --constraint-rm {WAITS} --env-add NEW=1 app")

    await user.run("service rollback WAIT app")

    spec = user.view.services.by_name("app").spec.task_template
    assert (spec.placement.constraints, spec.container_spec.env) == (["node.hostname==w0"], [])


@story(database, {"mount": PATH, "by_stack": True, "constraint": "node.hostname==w0"})
async def test_compose_up_checks_an_imported_service_like_any_other(user):
    await user.run("service update -d --label-add swarmlet.hold=node.hostname==w0 DB")
    assert "add the constraint" in await user.refusal(user.operator.deploy(constraint=""))
    await user.run("stack rm shop")

    said = await user.refusal(user.operator.up(constraint=""))
    await user.up(constraint=re.search(r"constraint (\S+)", said)[1])
    await user.up(constraint="")
    user.assert_keeps_all_rows()

    assert "without the data in path /srv/db" in await user.refusal(user.operator.up(mount="data"))
    await user.up("--allow-data-loss", mount="data")


@story(database, {"mount": "data", "by_stack": True})
async def test_a_refused_volume_change_of_an_imported_service_says_how_to_end_the_hold(user):
    await user.run("service update -d --label-add swarmlet.hold= DB")
    said = await user.refusal(user.operator.deploy(mount="other"))
    await user.run("stack rm shop")
    assert "external" not in await user.refusal(user.operator.deploy(mount="other"))
    await user.operator.deploy()

    await user.follow(way(said, "or end this check"))
    await user.operator.deploy(mount="other")

    assert user.last.status == 0


# ---- dry runs, and names


@story(database, {"mount": "data"})
async def test_a_dry_run_refuses_a_secret_that_cannot_be_a_variable(user):
    def edits(secret):
        reference = {"source": "large", "x-swarmlet": {"env": "LARGE"}}
        secrets = {"password": {"file": "./password"}, "large": secret}
        return {"others": {"web": {"image": "web:1", "secrets": [reference]}}, "top": {"secrets": secrets}}

    large = user.operator.write("large", b"x" * 70_000)
    await user.run(f"secret create large {large}")

    for secret in ({"file": str(large)}, {"external": True}):
        for flags in (["--dry-run"], []):
            await user.operator.up(*flags, **edits(secret))
            assert (user.last.status, "larger than 64 KiB" in user.last.stderr) == (1, True)
        if "file" in secret:
            assert user.view.secrets.by_name("shop_large") is None


@story(database, {"mount": "data"})
async def test_two_stacks_with_the_same_dns_name_on_a_network_get_a_warning(user):
    await user.run("network create --driver overlay proxy")
    edits = {
        "others": {"web": {"image": "web:1", "networks": ["proxy"]}},
        "top": {"networks": {"proxy": {"external": True}}},
    }
    assert "both answer" not in await user.up(**edits)

    said = await user.up(project="shop-main", image="other:1", **edits)

    assert "services shop_web and shop-main_web both answer to the name web on network proxy" in said
    assert "both answer" not in await user.up()
