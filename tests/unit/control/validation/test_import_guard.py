"""An old Compose file cannot part a service that was imported from Docker from its data."""

from copy import deepcopy

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.api.labels import STACK_LABEL
from swarmlet.control.validation.import_guard import (
    DOCKER_NODE_LABEL,
    IMPORT_GUARD_LABEL,
    PIN,
    WAITS_FOR,
    check_import_guard,
    keep_import_guard,
    pass_import_guard_on,
)
from tests.unit.control.fakes import a_spec, created
from tests.unit.control.volumes import fixture_with

ON_A, ON_SSD = "node.hostname==a", "node.labels.disk==ssd"
GUARD = {IMPORT_GUARD_LABEL: f"{ON_A},{PIN}", DOCKER_NODE_LABEL + "dockerid": "a"}


def from_file(*constraints, source="shop_data", pin_volumes=True):
    spec = a_spec("shop_db", labels={STACK_LABEL: "shop"})
    spec.task_template.placement.CopyFrom(pb.Placement(constraints=constraints, pin_volumes=pin_volumes))
    if source:
        kind = pb.MOUNT_TYPE_BIND if source.startswith("/") else pb.MOUNT_TYPE_VOLUME
        spec.task_template.container_spec.mounts.add(type=kind, source=source, target="/data")
    return spec


def imported(*constraints, **options):
    spec = from_file(*constraints, **options)
    spec.labels.update(GUARD)
    return spec


@pytest.mark.parametrize(
    ("current", "requested", "edit"),
    [
        (
            imported(ON_A, ON_SSD),
            from_file(),
            f"db: add the constraint {ON_A}, which keeps it with its data. ",
        ),
        (imported(), from_file(pin_volumes=None), f'add "{PIN}"'),
        (imported(), from_file(source=""), "shop_data at /data, which has its data. To do"),
        (imported(source="old"), from_file(), 'declare that volume with "external: true"'),
        (imported(source="/srv"), from_file(), "/srv at /data, which has its data. To do"),
        (
            imported("node.hostname==b", source="/srv"),
            from_file(source="/srv"),
            "constraint node.hostname==b",
        ),
        (imported(), from_file("node.id==dockerid"), "node.id==dockerid by node.hostname==a"),
        (imported(), from_file("node.id!=dockerid"), "node.id!=dockerid by node.hostname!=a"),
    ],
)
def test_a_file_that_would_lose_the_data_is_refused_with_a_fix_and_an_override(current, requested, edit):
    with pytest.raises(FailedPrecondition, match=f"--label-rm {IMPORT_GUARD_LABEL} shop_db") as refusal:
        check_import_guard(current, requested)

    assert edit in refusal.value.message


def test_the_refusal_offers_no_override_while_the_datas_host_is_not_migrated():
    with pytest.raises(FailedPrecondition, match=r"db: first move a, which has its data$"):
        check_import_guard(imported(WAITS_FOR + "a"), from_file())


@pytest.mark.parametrize(
    "requested",
    [from_file(ON_A), from_file(source="", pin_volumes=False), imported(source="", pin_volumes=None)],
    ids=["corrected", "data does not matter", "service update"],
)
def test_a_spec_that_keeps_the_data_or_opts_out_explicitly_passes(requested):
    check_import_guard(imported(ON_A, ON_SSD, "node.hostname!=b"), requested)


def test_only_a_corrected_file_and_a_project_whose_hosts_have_moved_inherit_the_guard():
    corrected, old, project, early = from_file(ON_A), from_file(), from_file(), from_file()

    keep_import_guard(imported(ON_A), corrected)
    keep_import_guard(imported(ON_A), old)
    pass_import_guard_on(imported(ON_A), project)
    pass_import_guard_on(imported(WAITS_FOR + "a"), early)

    assert corrected.labels == project.labels == imported().labels
    assert old.labels == early.labels == from_file().labels


@pytest.mark.parametrize("pin_volumes", [True, None])
async def test_the_guard_outlasts_the_removal_of_its_service_and_passes_to_the_next(pin_volumes):
    fixture = fixture_with(level=FEATURE_LEVEL)
    first = await created(fixture, imported(ON_A, WAITS_FOR + "a", pin_volumes=pin_volumes))
    labels = deepcopy(dict(fixture.store.view.cluster().spec.labels))
    await fixture.control.remove_service(pb.RemoveServiceRequest(service_id=first.id))

    with pytest.raises(FailedPrecondition, match=f"{ON_A}.*mount .*give the service the label") as refusal:
        await created(fixture, from_file(source="", pin_volumes=None))
    second = await created(fixture, from_file(ON_A, pin_volumes=pin_volumes))

    assert (PIN in refusal.value.message) == bool(pin_volumes)
    assert second.spec.labels == imported().labels
    assert fixture.store.view.cluster().spec.labels == labels


@pytest.mark.parametrize("value", ["", "true", "keep this==@"])
def test_a_user_set_import_guard_label_can_be_removed_regardless_of_its_value(value):
    held = from_file(ON_A)
    held.labels[IMPORT_GUARD_LABEL] = value

    check_import_guard(held, from_file(ON_A))
