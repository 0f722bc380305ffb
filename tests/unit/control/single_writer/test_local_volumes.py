"""A second writer of a local volume is refused with the setting, and gets a warning without it."""

from copy import deepcopy

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.features import FEATURE_LEVEL
from tests.unit.control.fakes import created, scaled, updated
from tests.unit.control.one_off_tasks import run
from tests.unit.control.volumes import a_database, fixture_with

SEVERAL = [
    {"replicated": {"replicas": 2}},
    {"replicated": {"replicas": 1, "autoscale": {"min": 1, "max": 3, "cpu_percent": 50}}},
    {"replicated_job": {"max_concurrent": 2, "total_completions": 2}},
    {"replicated_job": {"schedule": {"cron": "* * * * *", "concurrency": pb.SCHEDULE_CONCURRENCY_ALLOW}}},
]


@pytest.fixture
def fixture():
    return fixture_with(level=FEATURE_LEVEL)


def a_spec(mode=None, *, name="db", source="data", **settings):
    spec = a_database(**{"pin_volumes": True, **settings}).spec
    spec.name = name
    spec.mode.CopyFrom(pb.ServiceMode(**(mode or {"replicated": {"replicas": 1}})))
    spec.task_template.container_spec.mounts[0].source = source
    spec.task_template.resources.limits.nano_cpus = 10**9
    return spec


async def warnings_of(fixture, spec):
    return list((await fixture.control.create_service(pb.CreateServiceRequest(spec=spec))).warnings)


async def previewed(fixture, *specs):
    response = await fixture.control.preview_services(pb.PreviewServicesRequest(specs=specs))
    return [warning for service in response.services for warning in service.warnings]


@pytest.mark.parametrize("mode", [*SEVERAL, {"global": {}}], ids=str)
async def test_a_single_writer_service_cannot_have_several_tasks(fixture, mode):
    with pytest.raises(FailedPrecondition, match="db is the single writer of volume data, and cannot have"):
        await created(fixture, a_spec(mode, single_writer=True))


@pytest.mark.parametrize("mode", SEVERAL, ids=str)
async def test_several_writers_get_a_warning_unless_they_are_intended(fixture, mode):
    (warning,) = await warnings_of(fixture, a_spec(mode))

    assert "may write to the same local volume data" in warning and "--single-writer" in warning
    assert await warnings_of(fixture, a_spec(mode, name="other", single_writer=False)) == []


@pytest.mark.parametrize("single_writer", [True, None])
@pytest.mark.parametrize(
    "settings", [{"read_only": True}, {"source": "data-{{.Task.Slot}}"}, {"max_replicas": 1}], ids=str
)
async def test_replicas_that_do_not_write_to_one_volume_are_accepted(fixture, settings, single_writer):
    warnings = await warnings_of(fixture, a_spec(SEVERAL[0], single_writer=single_writer, **settings))

    assert not any("may write" in warning for warning in warnings)


async def test_second_replica_gets_one_warning_also_in_a_dry_run(fixture):
    service = await created(fixture, a_spec())
    (announced,) = await previewed(fixture, scaled(service, 2))

    request = pb.UpdateServiceRequest(service_id="db", version=service.version.index, spec=scaled(service, 2))
    response = await fixture.control.update_service(request)

    assert list(response.warnings) == [announced]
    assert await previewed(fixture, scaled(response.service, 3)) == []


async def test_scale_rollback_and_run_are_refused_if_they_would_add_a_second_writer(fixture):
    service = await updated(fixture, await created(fixture, a_spec(SEVERAL[0])), a_spec(single_writer=True))
    before = deepcopy(fixture.store.view.all_objects())

    for call in (
        updated(fixture, service, scaled(service, 2)),
        updated(fixture, service, service.spec, rollback="previous"),
        run(fixture, reference="db"),
    ):
        with pytest.raises(FailedPrecondition, match="is the single writer of volume data"):
            await call

    assert fixture.store.view.all_objects() == before


@pytest.mark.parametrize(
    ("settings", "warns"),
    [
        ({}, True),
        ({"single_writer": True}, True),
        ({"single_writer": False}, False),
        ({"read_only": True}, False),
    ],
    ids=str,
)
async def test_other_service_that_writes_to_a_single_writers_volume_gets_a_warning(fixture, settings, warns):
    database, other = a_spec(single_writer=True), a_spec(name="other", **settings)
    announced = await previewed(fixture, database, other)
    await created(fixture, database)

    warnings = await warnings_of(fixture, other)

    assert ["and other would both write to volume data" in each for each in warnings] == [True] * warns
    assert set(warnings) <= set(announced)


async def test_a_second_service_on_a_databases_volume_gets_a_warning_without_any_flag(fixture):
    database, other = a_spec(), a_spec(name="other")
    database.task_template.container_spec.mounts[0].target = "/var/lib/postgresql/data"
    await created(fixture, database)

    (warning,) = await warnings_of(fixture, other)

    assert "and other would both write to volume data" in warning


async def test_sharing_a_local_volume_across_nodes_gets_a_warning_also_in_a_dry_run(fixture):
    web, worker = (a_spec(name=name, pin_volumes=None, read_only=name == "web") for name in ("web", "worker"))
    announced = await previewed(fixture, worker, web)
    await created(fixture, worker)

    (warning,) = await warnings_of(fixture, web)

    assert warning.startswith("services worker and web share the local volume data, but may run on different")
    assert warning in announced


@pytest.mark.parametrize(
    "settings", [{}, {"pin_volumes": None, "constraints": ["node.hostname==a"]}], ids=str
)
async def test_services_that_share_a_volume_on_one_node_get_no_warning(fixture, settings):
    await created(fixture, a_spec(**settings))

    assert await warnings_of(fixture, a_spec(name="web", **settings)) == []
