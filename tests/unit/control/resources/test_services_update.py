"""Updating and rolling back a service through the control API."""

import asyncio
from functools import partial

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import Conflict, FailedPrecondition, InvalidArgument, NotFound
from swarmlet.store.store import Transaction
from tests.builders import NOW, a_network, a_service, a_task
from tests.unit.control.fakes import (
    ControlFixture,
    a_spec,
    created,
    drop_one,
    make_fixture,
    scaled,
    updated,
    with_image,
    with_port,
)


async def test_an_update_keeps_the_previous_spec_and_increments_the_spec_version() -> None:
    fixture = make_fixture()
    web = await created(fixture, a_spec(image="nginx:1"))

    after = await updated(fixture, web, with_image(web, "nginx:2"))

    assert after.spec.task_template.container_spec.image == "nginx:2"
    assert after.previous_spec.task_template.container_spec.image == "nginx:1"
    assert after.spec_version.index == 2
    assert after.version.index > web.version.index


@pytest.mark.parametrize(("has_task", "previous"), [(True, "nginx:1"), (False, "nginx:2")])
async def test_scaling_keeps_the_previous_spec_of_an_update_that_has_not_started(has_task, previous) -> None:
    fixture = make_fixture()
    web = await created(fixture, a_spec(image="nginx:1"))
    if has_task:
        await fixture.store.update(lambda tx: tx.create(a_task(web, state=pb.TASK_STATE_RUNNING)))
    web = await updated(fixture, web, with_image(web, "nginx:2"))

    web = await updated(fixture, web, scaled(web, 5))

    assert web.previous_spec.task_template.container_spec.image == previous
    assert web.update_status.first_spec_version == (2 if has_task else 0)


async def test_negative_generic_resources_are_refused_but_a_service_that_has_them_can_be_changed() -> None:
    fixture, words = make_fixture(), "^invalid generic-resource value gpu=-5: Must be at least 0$"
    spec = a_spec()
    resources = spec.task_template.resources.reservations.generic_resources
    resources.add(discrete=pb.DiscreteGenericResource(kind="gpu", value=-5))
    with pytest.raises(InvalidArgument, match=words):
        await created(fixture, spec)
    web = a_service("web", task_template=spec.task_template)
    await fixture.store.update(lambda transaction: transaction.create(web))
    (web,) = fixture.store.view.services

    web = await updated(fixture, web, with_image(web, "nginx:2"))

    resources.add(discrete=pb.DiscreteGenericResource(kind="fpga", value=1))
    with pytest.raises(InvalidArgument, match=words):
        await updated(fixture, web, spec)


async def test_one_of_two_updates_based_on_the_same_version_is_refused() -> None:
    fixture = make_fixture()
    web = await created(fixture, a_spec())
    requests = [
        pb.UpdateServiceRequest(
            service_id="web", version=web.version.index, spec=with_image(web, f"nginx:{number}")
        )
        for number in (2, 3)
    ]

    outcomes = await asyncio.gather(
        *(fixture.control.update_service(r) for r in requests), return_exceptions=True
    )

    (refused,) = [o for o in outcomes if isinstance(o, BaseException)]
    assert isinstance(refused, Conflict)
    assert refused.message == "update out of sequence"
    stored = fixture.store.view.services.by_name("web")
    assert stored is not None
    assert stored.spec_version.index == 2


async def test_a_status_change_by_the_leader_does_not_make_a_spec_update_conflict() -> None:
    fixture = make_fixture()
    web = await created(fixture, a_spec())
    await note_progress(fixture, web.id)
    request = pb.UpdateServiceRequest(
        service_id=web.id, version=web.version.index, spec=with_image(web, "nginx:2")
    )

    response = await fixture.control.update_service(request)

    assert response.service.spec.task_template.container_spec.image == "nginx:2"
    with pytest.raises(Conflict, match=r"^update out of sequence$"):
        await fixture.control.update_service(request)


async def note_progress(fixture: ControlFixture, service_id: str) -> None:
    def note(transaction: Transaction) -> None:
        service = transaction.get(pb.Service, service_id)
        assert service is not None
        with transaction.edit(service) as changed:
            changed.update_status.message += "."

    await fixture.store.update(note)


async def test_a_retried_update_is_applied_once() -> None:
    fixture = make_fixture()
    web = await created(fixture, a_spec())
    request = pb.UpdateServiceRequest(
        operation_id="once", service_id="web", version=web.version.index, spec=with_image(web, "nginx:2")
    )

    first = await fixture.control.update_service(request)
    second = await fixture.control.update_service(request)

    assert second == first


async def test_a_repeated_update_succeeds_even_after_the_service_was_removed() -> None:
    fixture = make_fixture()
    web = await created(fixture, a_spec())
    request = pb.UpdateServiceRequest(
        operation_id="once", service_id=web.id, version=web.version.index, spec=with_image(web, "nginx:2")
    )
    # Looking for losses may pause, and let the removal go first.
    request.losses_shown = True

    # Both are applied before the first of them is answered.
    first, _ = await asyncio.gather(
        fixture.control.update_service(request), drop_one(fixture, pb.Service, web.id)
    )
    second = await fixture.control.update_service(request)

    assert fixture.store.view.services.get(web.id) is None
    assert second.index == first.index > web.version.index
    assert first.service.id == second.service.id == web.id


async def test_changing_the_name_or_the_mode_is_refused() -> None:
    fixture = make_fixture()
    web = await created(fixture, a_spec())
    as_global = a_spec()
    getattr(as_global.mode, "global").SetInParent()

    with pytest.raises(FailedPrecondition, match=r"^renaming services is not supported$"):
        await updated(fixture, web, a_spec("other"))
    with pytest.raises(FailedPrecondition, match=r"^service mode change is not allowed$"):
        await updated(fixture, web, as_global)


async def test_an_update_without_name_and_mode_keeps_them() -> None:
    fixture = make_fixture()
    web = await created(fixture, a_spec(mode=pb.ServiceMode(replicated=pb.ReplicatedMode(replicas=3))))

    after = await updated(fixture, web, a_spec(name="", image="nginx:2"))

    assert after.spec.name == "web"
    assert after.spec.mode.replicated.replicas == 3


async def test_an_invalid_update_changes_nothing() -> None:
    fixture = make_fixture()
    web = await created(fixture, a_spec())

    with pytest.raises(InvalidArgument, match="is not a valid repository/tag"):
        await updated(fixture, web, with_image(web, "NO"))

    assert fixture.store.view.services.by_name("web") == web


async def test_an_update_of_an_unknown_service_is_refused() -> None:
    with pytest.raises(NotFound, match=r"^service web not found$"):
        await make_fixture().control.update_service(pb.UpdateServiceRequest(service_id="web", spec=a_spec()))


async def test_scaling_clears_the_status_of_a_completed_update() -> None:
    web = a_service("web")
    web.update_status.state = pb.UPDATE_STATE_COMPLETED
    fixture = make_fixture(web)

    assert not (await updated(fixture, web, scaled(web, 5))).HasField("update_status")


async def test_scaling_keeps_the_running_update_and_a_new_template_starts_a_new_update() -> None:
    web = a_service("web")
    web.update_status.state = pb.UPDATE_STATE_UPDATING
    fixture = make_fixture(web)

    after_scaling = await updated(fixture, web, scaled(web, 5))
    after_image = await updated(fixture, web, with_image(web, "nginx:2"))

    assert after_scaling.update_status.state == pb.UPDATE_STATE_UPDATING
    assert not after_image.HasField("update_status")


async def test_a_paused_update_is_resumed_by_an_update_that_changes_nothing() -> None:
    web = a_service("web")
    web.update_status.state = pb.UPDATE_STATE_PAUSED
    fixture = make_fixture(web)

    after = await updated(fixture, web, web.spec)

    assert after.update_status.state == pb.UPDATE_STATE_UPDATING
    assert after.spec_version == web.spec_version
    assert not after.HasField("previous_spec")


async def test_an_update_that_changes_nothing_writes_nothing() -> None:
    fixture = make_fixture()
    web = await created(fixture, a_spec())
    before = fixture.store.applied_index

    response = await fixture.control.update_service(
        pb.UpdateServiceRequest(service_id="web", version=web.version.index, spec=web.spec)
    )

    assert fixture.store.applied_index == before == response.index


async def test_a_rollback_swaps_the_specs_and_increments_the_spec_version() -> None:
    fixture = make_fixture()
    web = await created(fixture, a_spec(image="nginx:1"))
    await updated(fixture, web, with_image(web, "nginx:2"))

    after = await updated(fixture, web, pb.ServiceSpec(), rollback="previous")

    assert after.spec.task_template.container_spec.image == "nginx:1"
    assert after.previous_spec.task_template.container_spec.image == "nginx:2"
    assert after.spec_version.index == 3
    assert after.update_status.state == pb.UPDATE_STATE_ROLLBACK_STARTED
    assert after.update_status.message == "manually requested rollback"
    assert after.update_status.started_at.ToDatetime() == NOW.replace(tzinfo=None)


async def test_a_rollback_skips_a_failed_update() -> None:
    fixture = make_fixture()
    web = await created(fixture, a_spec(image="good"))
    web = await updated(fixture, web, with_image(web, "bad:1"))
    await fixture.store.update(lambda tx: tx.update(in_state(web, pb.UPDATE_STATE_PAUSED)))
    web = fixture.store.view.services.get(web.id) or web
    web = await updated(fixture, web, with_image(web, "bad:2"))
    assert web.previous_spec.task_template.container_spec.image == "good"

    back = await updated(fixture, web, pb.ServiceSpec(), rollback="previous")

    assert back.spec.task_template.container_spec.image == "good"
    assert back.previous_spec.task_template.container_spec.image == "bad:2"


async def test_scaling_during_an_update_keeps_the_rollback_image_with_the_new_replica_count() -> None:
    fixture = make_fixture()
    web = await created(fixture, a_spec(image="good"))
    web = await updated(fixture, web, with_image(web, "bad"))
    await fixture.store.update(lambda tx: tx.update(in_state(web, pb.UPDATE_STATE_UPDATING)))

    after = await updated(fixture, web, scaled(web, 5))

    assert after.previous_spec.task_template.container_spec.image == "good"
    assert after.previous_spec.mode.replicated.replicas == 5


async def test_editing_a_running_update_keeps_the_replica_count_of_the_rollback_spec() -> None:
    fixture = make_fixture()
    web = await created(fixture, a_spec(image="good"))
    before = web.spec.mode.replicated.replicas
    larger = with_image(web, "bad")
    larger.mode.replicated.replicas = before + 3
    web = await updated(fixture, web, larger)
    await fixture.store.update(lambda tx: tx.update(in_state(web, pb.UPDATE_STATE_UPDATING)))
    faster = pb.ServiceSpec()
    faster.CopyFrom(web.spec)
    faster.update_config.parallelism = 2

    after = await updated(fixture, web, faster)

    assert after.previous_spec.mode.replicated.replicas == before


def in_state(service: pb.Service, state: pb.UpdateState.ValueType) -> pb.Service:
    changed = pb.Service()
    changed.CopyFrom(service)
    changed.update_status.state = state
    return changed


async def test_a_rollback_before_the_first_update_is_refused() -> None:
    fixture = make_fixture()
    web = await created(fixture, a_spec())

    with pytest.raises(FailedPrecondition, match=f"^service {web.id} does not have a previous spec$"):
        await updated(fixture, web, web.spec, rollback="previous")


async def test_a_rebalance_request_changes_nothing_else_in_the_service() -> None:
    fixture = make_fixture()
    web = await created(fixture, a_spec())

    after = await updated(fixture, web, pb.ServiceSpec(), rebalance=True)

    assert after.HasField("rebalance_asked")
    assert (after.spec, after.spec_version) == (web.spec, web.spec_version)


async def test_manual_scaling_is_refused_while_autoscaling_is_on() -> None:
    fixture = make_fixture()
    spec = a_spec()
    spec.mode.replicated.replicas = 2
    spec.mode.replicated.autoscale.CopyFrom(pb.Autoscale(min=2, max=10, cpu_percent=70))
    web = await created(fixture, spec)

    with pytest.raises(FailedPrecondition, match="between 2 and 10 replicas, set by its autoscaling"):
        await updated(fixture, web, scaled(web, 5))
    without = scaled(web, 5)
    without.mode.replicated.ClearField("autoscale")
    after = await updated(fixture, web, without)

    assert after.spec.mode.replicated.replicas == 5


async def test_an_unknown_rollback_value_is_refused() -> None:
    fixture = make_fixture()
    web = await created(fixture, a_spec())

    with pytest.raises(InvalidArgument, match="unrecognized rollback option sideways"):
        await updated(fixture, web, web.spec, rollback="sideways")


# ---- credentials


async def test_registry_credentials_are_kept_but_never_shown() -> None:
    fixture = make_fixture()
    spec = a_spec()
    spec.task_template.container_spec.pull_auth = b"hunter2"
    web = await created(fixture, spec)

    shown = (await fixture.control.get_service(pb.GetServiceRequest(reference="web"))).service
    after = await updated(fixture, web, with_image(shown, "nginx:2"))

    assert b"hunter2" not in shown.SerializeToString() + after.SerializeToString()
    stored = fixture.store.view.services.get(web.id)
    assert stored is not None
    assert stored.spec.task_template.container_spec.pull_auth == b"hunter2"
    assert stored.previous_spec.task_template.container_spec.pull_auth == b"hunter2"


async def test_an_update_with_the_redacted_spec_of_a_read_changes_nothing() -> None:
    fixture = make_fixture()
    spec = a_spec()
    spec.task_template.container_spec.pull_auth = b"hunter2"
    web = await created(fixture, spec)
    shown = (await fixture.control.get_service(pb.GetServiceRequest(reference="web"))).service

    after = await updated(fixture, web, shown.spec)

    assert after.spec_version.index == 1


async def test_an_update_may_keep_the_services_own_port() -> None:
    fixture = make_fixture()
    web = await created(fixture, with_port("web", 8080))
    spec = with_port("web", 8080)
    spec.endpoint_spec.ports.add(target_port=443, published_port=8443)

    after = await updated(fixture, web, spec)

    assert [p.published_port for p in after.spec.endpoint_spec.ports] == [8080, 8443]


async def test_an_update_may_not_take_another_services_port() -> None:
    fixture = make_fixture()
    await created(fixture, with_port("web", 8080))
    api = await created(fixture, with_port("api", 8081))

    with pytest.raises(InvalidArgument, match="port '8080' is already in use by service 'web'"):
        await updated(fixture, api, with_port("api", 8080))


async def test_a_rollback_to_a_network_that_is_gone_is_refused() -> None:
    front = a_network("front")
    fixture = make_fixture(front)
    web = await created(fixture, a_spec(networks=[pb.NetworkAttachmentConfig(target="front")]))
    await updated(fixture, web, a_spec())
    await drop_one(fixture, pb.Network, front.id)

    with pytest.raises(NotFound, match="cannot be rolled back: network front was removed"):
        await updated(fixture, web, web.spec, rollback="previous")


async def test_an_update_moves_the_deprecated_networks_field_into_the_task_template() -> None:
    front, back = a_network("front"), a_network("back")
    fixture = make_fixture(front, back)
    web = await created(fixture, a_spec(networks=[pb.NetworkAttachmentConfig(target="front")]))

    after = await updated(fixture, web, a_spec(networks=[pb.NetworkAttachmentConfig(target="back")]))

    assert [n.target for n in after.spec.task_template.networks] == [back.id]


async def test_an_update_from_a_future_version_is_out_of_sequence() -> None:
    fixture = make_fixture(a_service("web"))

    with pytest.raises(Conflict, match=r"^update out of sequence$"):
        await fixture.control.update_service(
            pb.UpdateServiceRequest(service_id="web", version=999, spec=a_spec())
        )


@pytest.mark.integration
@pytest.mark.parametrize("size", [800_000, 1_499_000])
async def test_a_large_service_that_was_accepted_can_be_scaled_and_rolled_back(size: int) -> None:
    fixture, spec = make_fixture(), a_spec()
    spec.labels["large"] = "x" * size
    made = await fixture.control.create_service(pb.CreateServiceRequest(spec=spec))
    request = partial(pb.UpdateServiceRequest, service_id=made.service_id)

    spec.mode.replicated.replicas = 300
    done = await fixture.control.update_service(request(version=made.index, spec=spec))
    assert done.service.spec.mode.replicated.replicas == 300
    done = await fixture.control.update_service(request(version=done.index, rollback="previous"))

    spec.labels["large"] = "x" * 1_500_000
    with pytest.raises(InvalidArgument, match="too large"):
        await fixture.control.update_service(request(version=done.index, spec=spec))
