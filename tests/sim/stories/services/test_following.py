"""Services that follow their images' tags, in whole clusters whose leaders die."""

import asyncio
from collections import Counter
from copy import deepcopy

import pytest

from swarmlet.api import pb
from swarmlet.registry.tags import TagCheck
from swarmlet.store.following import digest_of, follow_status
from tests.sim.harness.scenario import Scenario
from tests.sim.harness.story import story
from tests.sim.harness.world.registry import digest
from tests.sim.harness.world.users import SECOND, a_spec
from tests.simulated import Behaviour

TAG = "ok:1"
SECRET = bytes(32)


async def following(stage, name="web", replicas=2, *, tag=TAG, seconds=10, **options):
    pushed = stage.world.registry.digests.setdefault(tag, digest(1))
    spec = a_spec(name, replicas, image=f"{tag}@{pushed}", **options)
    spec.follow_image_ns = seconds * SECOND
    return await stage.create(spec)


async def with_hook(stage, **options):
    service_id = await following(stage, seconds=86_400, **options)
    await stage.write("create_webhook", pb.CreateWebhookRequest(service_id=service_id, digest=SECRET))
    await stage.until(lambda: message(stage, service_id) == "up to date")
    return service_id


async def push_and_call(stage, pushed):
    stage.world.registry.digests[TAG] = pushed
    await stage.write("call_webhook", pb.CallWebhookRequest(digest=SECRET))


async def until_running(stage, service_id, pushed):
    def is_done():
        images = {task.spec.container_spec.image for task in stage.running(service_id)}
        return images == {f"{TAG}@{pushed}"}

    await stage.until(is_done)


async def replace_leader(stage):
    leader = stage.leader()
    stage.world.crash(leader)
    await asyncio.sleep(3.0)
    stage.world.start(leader)


async def request_update(stage, service_id, **fields):
    version = stage.service(service_id).version.index
    request = pb.UpdateServiceRequest(service_id=service_id, version=version, **fields)
    await stage.write("update_service", request)


def message(stage, service_id):
    return follow_status(stage.world.invariants.truth.view, stage.service(service_id)).message


@story(workers=1)
async def test_every_pushed_image_is_rolled_out_regardless_of_when_the_leader_dies(stage: Scenario) -> None:
    service_id = await following(stage, seconds=2)

    for number in range(2, 10):
        stage.world.registry.digests[TAG] = digest(number)
        await asyncio.sleep(number * 0.4)
        await replace_leader(stage)
        await until_running(stage, service_id, digest(number))
        await stage.until_updated(service_id)


@story()
async def test_a_restored_swarm_follows_no_tag_until_it_is_resumed(stage: Scenario) -> None:
    service_id = await following(stage, seconds=2)
    store = stage.world.leader().store

    def pause(transaction):
        with transaction.edit(transaction.view.cluster()) as changed:
            changed.recovery.SetInParent()

    await stage.world.in_process(stage.leader(), lambda: store.update(pause))
    await asyncio.sleep(1.0)
    stage.world.registry.digests[TAG] = digest(2)
    await asyncio.sleep(20.0)
    assert digest_of(stage.service(service_id).spec) == digest(1)

    version = store.view.cluster().version.index
    await stage.write("update_cluster", pb.UpdateClusterRequest(version=version, resume_schedules=True))

    await until_running(stage, service_id, digest(2))


@story()
async def test_an_image_that_was_rolled_back_is_not_deployed_again_by_a_new_leader(stage: Scenario) -> None:
    service_id = await following(stage, on_failure=pb.FAILURE_ACTION_ROLLBACK, monitor_seconds=5.0)
    stage.world.registry.digests[TAG] = digest(2, is_broken=True)
    await stage.until(
        lambda: stage.service(service_id).update_status.state == pb.UPDATE_STATE_ROLLBACK_COMPLETED
    )
    rolled_back = stage.service(service_id).spec_version.index

    await replace_leader(stage)
    await asyncio.sleep(40.0)

    assert stage.service(service_id).spec_version.index == rolled_back
    assert "was rolled back" in message(stage, service_id)
    stage.world.registry.digests[TAG] = digest(3)
    await until_running(stage, service_id, digest(3))


@story()
async def test_a_users_rollback_stays_but_a_tag_may_return_to_an_earlier_image(
    stage: Scenario,
) -> None:
    service_id = await following(stage)
    for number in (2, 1, 3):
        stage.world.registry.digests[TAG] = digest(number)
        await until_running(stage, service_id, digest(number))
        await stage.until_updated(service_id)

    await request_update(stage, service_id, rollback="previous")
    await asyncio.sleep(40.0)

    assert digest_of(stage.service(service_id).spec) == digest(1)


async def choose(stage, service_id, chosen):
    spec = deepcopy(stage.service(service_id).spec)
    spec.task_template.container_spec.image = f"{TAG}@{chosen}"
    await request_update(stage, service_id, spec=spec)


@story()
async def test_an_older_digest_that_a_user_chose_stays_until_the_next_push(stage: Scenario) -> None:
    service_id = await following(stage)

    for older in (digest(7), digest(8)):
        await choose(stage, service_id, older)
        await replace_leader(stage)
        await asyncio.sleep(40.0)
        assert digest_of(stage.service(service_id).spec) == older

    assert "a user has replaced this digest" in message(stage, service_id)
    for pushed in (digest(2), digest(1)):
        stage.world.registry.digests[TAG] = pushed
        await until_running(stage, service_id, pushed)


@story()
async def test_a_tag_may_return_to_a_digest_that_a_user_replaced_with_a_newer_one(stage: Scenario) -> None:
    service_id = await following(stage)
    stage.world.registry.digests[TAG] = digest(2)
    await choose(stage, service_id, digest(2))
    await asyncio.sleep(40.0)

    stage.world.registry.digests[TAG] = digest(1)

    await until_running(stage, service_id, digest(1))


@story()
async def test_a_working_registry_login_is_stored_without_an_update(stage: Scenario) -> None:
    service_id = await following(stage)
    stage.world.registry.digests[TAG] = digest(2)
    await until_running(stage, service_id, digest(2))
    await stage.until_updated(service_id)
    before, tasks = stage.service(service_id), {task.id for task in stage.running(service_id)}

    stage.world.registry.login = b"fresh"
    await asyncio.sleep(40.0)

    after = stage.service(service_id)
    assert {task.id for task in stage.running(service_id)} == tasks
    assert (after.spec_version, after.update_status) == (before.spec_version, before.update_status)
    assert after.spec.task_template.container_spec.pull_auth == b"fresh"
    await request_update(stage, service_id, rollback="previous")
    await until_running(stage, service_id, digest(1))
    assert {task.spec.container_spec.pull_auth for task in stage.running(service_id)} == {b"fresh"}


@story()
async def test_the_next_image_fixes_an_update_that_a_broken_one_has_paused(stage: Scenario) -> None:
    service_id = await following(stage, monitor_seconds=5.0)
    stage.world.registry.digests[TAG] = digest(2, is_broken=True)
    await stage.until(lambda: stage.service(service_id).update_status.state == pb.UPDATE_STATE_PAUSED)

    stage.world.registry.digests[TAG] = digest(3)

    await until_running(stage, service_id, digest(3))


@story()
async def test_the_next_image_fixes_an_automatic_rollback_that_has_paused(stage: Scenario) -> None:
    service_id = await following(stage, on_failure=pb.FAILURE_ACTION_ROLLBACK, monitor_seconds=5.0)

    def after_migration(task):
        is_fixed = task.spec.container_spec.image.endswith(digest(3))
        return Behaviour() if is_fixed else Behaviour(run_seconds=1.0, exit_code=1)

    for host in stage.world.hosts.values():
        host.engine.behaviour = after_migration
    stage.world.registry.digests[TAG] = digest(2)
    await stage.until(
        lambda: stage.service(service_id).update_status.state == pb.UPDATE_STATE_ROLLBACK_PAUSED
    )

    stage.world.registry.digests[TAG] = digest(3)

    await until_running(stage, service_id, digest(3))


@story()
async def test_the_next_image_fixes_a_first_deployment_whose_pre_start_has_failed(stage: Scenario) -> None:
    broken = stage.world.registry.digests[TAG] = digest(1, is_broken=True)
    spec = a_spec("web", 2, image=f"{TAG}@{broken}", pre_start_seconds=5.0)
    spec.follow_image_ns = 10 * SECOND
    service_id = await stage.begin_service(spec)
    await stage.until(lambda: stage.service(service_id).update_status.state == pb.UPDATE_STATE_PAUSED)

    stage.world.registry.digests[TAG] = digest(2)

    await until_running(stage, service_id, digest(2))


@story()
async def test_a_pushed_image_is_held_at_its_canary_and_the_next_push_waits_for_that_update(
    stage: Scenario,
) -> None:
    service_id = await following(stage, replicas=3, canary=1, pre_start_seconds=1.0)
    await until_running(stage, service_id, digest(1))

    def is_held_at(pushed):
        service = stage.service(service_id)
        return service.update_status.state == pb.UPDATE_STATE_HELD and digest_of(service.spec) == pushed

    stage.world.registry.digests[TAG] = digest(2)
    await stage.until(lambda: is_held_at(digest(2)))
    stage.world.registry.digests[TAG] = digest(3)
    await replace_leader(stage)
    await asyncio.sleep(40.0)
    assert is_held_at(digest(2))

    await request_update(stage, service_id, rollback="previous")
    await stage.until(lambda: is_held_at(digest(3)))

    images = Counter(task.spec.container_spec.image for task in stage.running(service_id))
    assert images == {f"{TAG}@{digest(1)}": 2, f"{TAG}@{digest(3)}": 1}
    await request_update(stage, service_id, promote=True)
    await until_running(stage, service_id, digest(3))


@story()
async def test_a_webhook_call_survives_a_leader_change_and_waits_for_the_running_update(
    stage: Scenario,
) -> None:
    service_id = await with_hook(stage, delay_seconds=20.0)
    await push_and_call(stage, digest(2))
    await replace_leader(stage)
    await stage.until(lambda: digest_of(stage.service(service_id).spec) == digest(2), 5.0)

    await push_and_call(stage, digest(3))
    await asyncio.sleep(3.0)
    await replace_leader(stage)

    assert digest_of(stage.service(service_id).spec) == digest(2)
    assert message(stage, service_id).startswith("waiting for")
    await until_running(stage, service_id, digest(3))


@story()
async def test_a_webhook_call_during_a_tag_check_triggers_another_check(stage: Scenario) -> None:
    service_id = await with_hook(stage)
    stage.world.registry.delay_seconds = 5.0
    await push_and_call(stage, digest(1))
    await asyncio.sleep(3.0)

    await push_and_call(stage, digest(2))

    await until_running(stage, service_id, digest(2))


@story()
async def test_a_slow_tag_check_does_not_overwrite_a_newer_image_set_by_a_user(stage: Scenario) -> None:
    service_id = await with_hook(stage)
    stage.world.registry.delay_seconds = 15.0
    await push_and_call(stage, digest(2))
    await asyncio.sleep(3.0)

    stage.world.registry.digests[TAG] = digest(3)
    await stage.update(service_id, image=f"{TAG}@{digest(3)}")

    assert not await stage.world.until(lambda: digest_of(stage.service(service_id).spec) != digest(3), 60.0)


@story()
async def test_a_registrys_rate_limit_holds_for_all_its_tags_and_the_next_leader(stage: Scenario) -> None:
    registry = stage.world.registry
    service_id = await following(stage, seconds=5)
    await following(stage, "other", tag="ok:2", seconds=5)
    registry.failure = TagCheck(error="too many requests", is_rate_limited=True, retry_seconds=60.0)
    await asyncio.sleep(6.0)
    registry.requests.clear()
    registry.failure, registry.digests[TAG] = None, digest(2)

    await replace_leader(stage)
    await asyncio.sleep(45.0)

    assert registry.requests == []
    await until_running(stage, service_id, digest(2))


@pytest.mark.slow
@story()
async def test_300_services_on_100_tags_check_each_tag_once_per_interval_at_spread_times(
    stage: Scenario,
) -> None:
    created = [await following(stage, f"s{n}", 0, tag=f"ok:{n % 100}", seconds=30) for n in range(300)]
    await asyncio.sleep(31.0)
    stage.world.registry.requests.clear()

    await asyncio.sleep(10.0)
    await replace_leader(stage)
    await asyncio.sleep(47.0)

    requests = stage.world.registry.requests
    assert max(Counter(name for _, name in requests).values()) <= 3
    assert 198 <= len(requests) <= 202
    assert max(Counter(int(at) for at, _ in requests).values()) <= 12
    for service_id in created:
        await stage.remove(service_id)
    await stage.until(lambda: not stage.world.invariants.truth.view.followed_tags)
