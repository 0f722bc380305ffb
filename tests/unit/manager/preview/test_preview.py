"""Which changes warn of data loss, and which must not.

`tests/sim/stories/data/test_losses.py` runs the commands.
"""

from copy import deepcopy

import pytest

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.api.labels import STACK_LABEL
from swarmlet.client.losses import restarted
from swarmlet.manager.preview import losses_in_steps, outcome
from swarmlet.manager.preview.change import ProposedChange
from swarmlet.manager.preview.outcome import LossTrial
from swarmlet.rules.commands.losses import describe_loss
from swarmlet.rules.data.project_files import FOLDER_LABEL
from swarmlet.stack.rollback import rollback_target
from tests.builders import NOW, a_cluster, a_config, a_node, a_service, a_task, make_store

UNNAMED = "a" * 64
VOLUME = pb.Mount(type=pb.MOUNT_TYPE_VOLUME, source="data", target="/data")
FOLDER = pb.Mount(
    type=pb.MOUNT_TYPE_VOLUME, source="data", target="/app", volume_options={"labels": {FOLDER_LABEL: ""}}
)


def loss_warnings(view, **change):
    steps = losses_in_steps(view, pb.PreviewLossesRequest(**change), NOW)
    return list(dict.fromkeys(describe_loss(loss) for loss in steps if loss is not None))


def path(source, **fields):
    return pb.Mount(type=pb.MOUNT_TYPE_BIND, source=source, target="/host", **fields)


def with_mounts(name, *mounts, replicas=1, **placement):
    service = a_service(name, replicas)
    service.spec.task_template.container_spec.image = name
    service.spec.task_template.container_spec.mounts.extend(mounts)
    service.spec.task_template.placement.MergeFrom(pb.Placement(**placement))
    return service


def objects_of(service, *, unnamed=(), **inventory):
    """The service runs on the first of two nodes."""
    home, task = a_node("one", id="one"), a_task(service, node_id="one", running_since={"seconds": 1})
    home.description.volumes.MergeFrom(pb.VolumeInventory(**inventory))
    for target in unnamed:
        task.status.container_status.unnamed_volumes.add(name=UNNAMED, target=target)
    other = a_node("two", id="two")
    for node in (home, other):
        node.description.feature_level = FEATURE_LEVEL
        node.description.volumes.keeps_folders = True
    return home, other, service, task


def of_drain(service, *others, **state):
    objects = objects_of(service, **state)
    drained = deepcopy(objects[0])
    drained.spec.availability = pb.NODE_AVAILABILITY_DRAIN
    return loss_warnings(make_store(a_cluster(), *others, *objects).view, nodes=[drained])


@pytest.mark.parametrize(
    ("service", "state"),
    [
        (with_mounts("proxy", path("/var/run/docker.sock"), path("/etc/localtime"), path("/var/log")), {}),
        (with_mounts("reader", path("/srv/www", read_only=True)), {}),
        (with_mounts("cache", VOLUME, pin_volumes=False), {}),
        (with_mounts("mongo"), {"unnamed": ["/data/configdb"], "unwritten": [UNNAMED]}),
        (with_mounts("code", FOLDER), {"names": ["data"], "folders": [{"name": "data"}]}),
    ],
)
def test_a_drain_does_not_warn_of_mounts_that_hold_no_data(service, state):
    assert of_drain(service, **state) == []


@pytest.mark.parametrize(
    ("service", "state", "said"),
    [
        (with_mounts("proxy", path("/etc/letsencrypt")), {}, "without its path /etc/letsencrypt on one"),
        (with_mounts("redis"), {"unnamed": ["/data"]}, "would get an empty volume at /data"),
        (
            with_mounts("web", FOLDER, replicas=2),
            {"names": ["data"], "folders": [{"name": "data", "is_written": True}]},
            "waits for one, which has its data",
        ),
    ],
)
def test_a_drain_names_the_data_that_stays_behind(service, state, said):
    (warning,) = of_drain(service, **state)

    assert said in warning


def test_a_drain_names_a_folder_that_an_earlier_release_has_copied_for_the_task():
    web, config = with_mounts("web"), a_config()
    web.spec.task_template.container_spec.configs.add(
        config_id=config.id, file={"name": "/media", "writable": True, "archive_part": 1}
    )

    assert "without its files in /media on one" in of_drain(web, config)[0]


@pytest.mark.parametrize(("empty", "is_lost"), [(["data"], False), ([], True)])
@pytest.mark.parametrize("target", ["/data", "/"])
def test_project_files_may_replace_a_volume_that_is_known_to_be_empty(empty, is_lost, target):
    objects, config = objects_of(with_mounts("web", VOLUME), names=["data"], empty=empty), a_config()
    spec = with_mounts("web").spec
    spec.task_template.container_spec.configs.add(
        config_id=config.id, file={"name": target, "writable": True, "archive_part": 1}
    )

    assert bool(loss_warnings(make_store(a_cluster(), config, *objects).view, specs=[spec])) == is_lost


def test_project_services_that_share_a_volume_cause_a_warning_only_if_they_run_the_same_program():
    web, migrate, twin = (
        with_mounts(name, VOLUME, single_writer=True) for name in ("web", "migrate", "twin")
    )
    twin.spec.task_template.container_spec.image = "web"
    view = make_store(a_cluster(), *objects_of(web, names=["data"])).view

    assert loss_warnings(view, specs=[web.spec, migrate.spec], is_project=True) == []
    assert (
        "would both write to volume data"
        in loss_warnings(view, specs=[web.spec, twin.spec], is_project=True)[0]
    )


def test_dropping_the_constraint_that_keeps_a_service_at_its_bind_mount_warns():
    db = with_mounts("db", path("/srv/db"), constraints=["node.hostname==one"])
    view = make_store(a_cluster(), *objects_of(db)).view

    (warning,) = loss_warnings(view, specs=[with_mounts("db", path("/srv/db")).spec])

    assert "nothing holds service db to its path /srv/db" in warning


def test_the_trial_copies_only_the_tasks_that_affect_the_placement_of_changed_tasks():
    db, web = with_mounts("db", VOLUME), a_service("web", 100)
    others = [a_task(web, slot, node_id="two") for slot in range(1, 101)]
    view = make_store(a_cluster(), *objects_of(db, names=["data"]), web, *others).view

    def copied(service):
        trial = LossTrial(ProposedChange(view, pb.PreviewLossesRequest(specs=[restarted(service.spec)])), NOW)
        list(trial.run())
        return len(trial.before.tasks)

    assert (copied(db), copied(web)) == (1, 0)


def test_the_sampled_slots_of_a_large_service_include_one_on_every_node(monkeypatch):
    monkeypatch.setattr(outcome, "SLOTS_MAX", 3)
    web = with_mounts("web", VOLUME, replicas=10)
    nodes = [a_node("one", id="one"), a_node("two", id="two", availability=pb.NODE_AVAILABILITY_PAUSE)]
    tasks = [a_task(web, n, node_id="one" if n < 10 else "two", running_since={}) for n in range(1, 11)]
    view = make_store(a_cluster(), *nodes, web, *tasks).view

    (warning,) = loss_warnings(view, specs=[restarted(web.spec)])

    assert "without its volume data on two" in warning


def test_a_volume_that_an_earlier_release_has_claimed_is_known_by_its_name_in_a_renamed_project():
    node = a_node("one", id="one", description={"volumes": {"names": ["shop_dir-data"]}})
    claim = pb.VolumeClaim(id="c", spec={"name": "shop_dir-data", "replica": 1, "node_id": "one"})
    db = with_mounts("store_db", pb.Mount(type=pb.MOUNT_TYPE_VOLUME, source="store_dir-data", target="/data"))
    view = make_store(a_cluster(), node, claim).view

    (warning,) = loss_warnings(view, specs=[db.spec], stack="store", is_project=True)

    assert 'write "name: shop"' in warning


def test_a_rollback_that_only_undoes_a_scaling_suggests_rollback_to_a_revision():
    web = a_service("web", 4)
    web.previous_spec.CopyFrom(a_service("web", 2).spec)

    _, (notice,) = rollback_target(web, [], None)

    assert "only undoes the scaling, from 4 to 2" in notice and "rollback --to N web" in notice


def test_the_preview_notes_that_a_rollback_undoes_an_earlier_rollback():
    web = a_service("web")
    web.previous_spec.CopyFrom(web.spec)
    web.previous_spec.task_template.container_spec.image = "broken"
    web.update_status.state = pb.UPDATE_STATE_ROLLBACK_COMPLETED

    _, (notice,) = rollback_target(web, [], None)

    assert "was a rollback, which this one undoes" in notice


@pytest.mark.parametrize(
    ("old_source", "command", "mounts", "is_renamed"),
    [
        ("data", "mail", [], False),
        ("data", "resize", [], False),
        ("cache", "mail", [], False),
        ("cache", "resize", [], True),
        ("cache", "other", [pb.Mount(type=pb.MOUNT_TYPE_VOLUME, source="new", target="/new")], True),
        ("data", "other", [pb.Mount(type=pb.MOUNT_TYPE_VOLUME, source="new", target="/data")], True),
    ],
)
def test_the_same_image_alone_does_not_make_a_new_service_a_renamed_one(
    old_source, command, mounts, is_renamed
):
    web, new = with_mounts("web", VOLUME), with_mounts("new", *mounts)
    old = with_mounts("old", pb.Mount(type=pb.MOUNT_TYPE_VOLUME, source=old_source, target="/data"))
    for service, word in ((web, "serve"), (old, "resize"), (new, command)):
        service.spec.labels[STACK_LABEL] = "shop"
        service.spec.task_template.container_spec.MergeFrom(pb.ContainerSpec(image="app:1", args=[word]))
    request = pb.PreviewLossesRequest(stack="shop", specs=[web.spec, new.spec])

    assert bool(ProposedChange(make_store(a_cluster(), web, old).view, request).renamed) == is_renamed


@pytest.mark.parametrize(
    ("directory", "kind"), [("/data/a", pb.LOSS_KIND_SECOND_WRITER), ("/data/b", pb.LOSS_KIND_RISK)]
)
def test_a_second_database_on_a_volume_is_only_a_risk_if_it_has_its_own_directory(directory, kind):
    first, second = with_mounts("first", VOLUME), with_mounts("second", VOLUME)
    for service, own in ((first, "/data/a"), (second, directory)):
        service.spec.task_template.container_spec.args[:] = ["redis-server", "--dir", own]
    view = make_store(a_cluster(), *objects_of(first, names=["data"])).view

    losses = losses_in_steps(view, pb.PreviewLossesRequest(specs=[second.spec]), NOW)

    assert [loss.kind for loss in losses if loss is not None] == [kind]


@pytest.mark.parametrize(
    ("state", "reasons"),
    [
        (pb.TASK_STATE_RUNNING, []),
        (pb.TASK_STATE_STARTING, ["it has not started on another node yet"]),
        (pb.TASK_STATE_FAILED, ["it runs on no other node"]),
    ],
)
def test_a_global_service_is_down_unless_it_runs_on_another_node(state, reasons):
    service = a_service("agent")
    getattr(service.spec.mode, "global").SetInParent()
    tasks = a_task(service, 0, node_id="one"), a_task(service, 0, state, node_id="two")
    view = make_store(a_cluster(), a_node("one", id="one"), a_node("two", id="two"), service, *tasks).view
    drained = a_node("one", id="one", availability=pb.NODE_AVAILABILITY_DRAIN)

    warnings = loss_warnings(view, nodes=[drained], finds_outages=True)

    assert warnings == [f"service agent stays down: {reason}" for reason in reasons]
