"""The single writer that `compose up` sets unasked, which is no part of a release."""

import asyncio
from contextlib import contextmanager
from operator import eq
from unittest import mock

from swarmlet.rules.data.writers import SINGLE_WRITER_LABEL, has_default_writer, set_default_writer
from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose.releases import (
    AFTER_MIGRATION,
    ROLLBACKS,
    compose,
    follow_advice,
    images,
    record_runs,
    run,
    service,
    stored,
    up,
)

UPLOADS = ["uploads:/uploads"]


def is_single_writer(operator):
    return operator._view.services.by_name("shop_web").spec.task_template.placement.single_writer


@story(
    on_workers,
    {"before": 1, "after": 2, "command": "compose -p shop rollback"},
    {"before": 1, "after": 2, "command": "service rollback --to 1 shop_web"},
    {"before": 2, "after": 1, "command": "compose -p shop rollback"},
)
async def test_the_single_writer_default_follows_the_replica_count_that_a_rollback_keeps(operator):
    before, after = operator.case["before"], operator.case["after"]
    await up(operator, web=service("ok:1", before, volumes=UPLOADS))
    await up(operator, web=service("ok:2", after, volumes=UPLOADS))

    await run(operator, operator.case["command"])

    assert (images(operator, "shop_web"), is_single_writer(operator)) == (["ok:1"] * after, after == 1)
    assert "Already back" in await compose(operator, "rollback")


@story(on_workers)
async def test_a_declared_single_writer_is_rolled_back_once_it_has_one_replica(operator):
    await up(operator, web=service("ok:1", volumes=UPLOADS, **{"x-swarmlet": {"single_writer": True}}))
    await up(operator, web=service("ok:2", 2, volumes=UPLOADS))

    await follow_advice(operator, await compose(operator, "rollback", status=1), "service scale")
    await compose(operator, "rollback")

    assert images(operator, "shop_web") == ["ok:1"]


@story(on_workers)
async def test_rollback_does_not_count_scaling_a_service_with_a_volume_as_a_deployment(operator):
    for flags, tag in (("", 1), ("", 2), ("--scale web=2", 2), ("", 2)):
        await up(operator, flags, web=service(f"ok:{tag}", volumes=UPLOADS))

    await compose(operator, "rollback")

    assert (images(operator, "shop_web"), is_single_writer(operator)) == (["ok:1"], True)


@contextmanager
def earlier_client():
    """Lets `compose up` act as in version 0.10, which sent neither the label nor the digests of specs."""

    def set_without_label(spec):
        set_default_writer(spec)
        spec.labels.pop(SINGLE_WRITER_LABEL, None)

    with (
        mock.patch("swarmlet.compose.up.service.set_default_writer", set_without_label),
        mock.patch("swarmlet.stack.history._SPEC_DIGESTS_MAX", 0),
    ):
        yield


@story(on_workers, *ROLLBACKS)
async def test_adding_the_default_writer_label_is_not_a_release_and_survives_a_rollback(operator):
    with earlier_client():
        for tag in (1, 2):
            await up(operator, web=service(f"ok:{tag}", volumes=UPLOADS))
    await up(operator, web=service("ok:2", volumes=UPLOADS))

    await run(operator, operator.case["command"])

    assert images(operator, "shop_web") == ["ok:1"]
    assert has_default_writer(stored(operator, "shop_web").spec)


@story(on_workers)
async def test_an_older_leaders_revision_for_the_default_writer_label_is_not_a_deployment(operator):
    with earlier_client():
        await up(operator, web=service("ok:1", volumes=UPLOADS), worker=service("ok:1"))
        await up(operator, web=service("ok:1", volumes=UPLOADS), worker=service("ok:2"))
    with mock.patch("swarmlet.control.resources.revisions.is_same_revision", eq):
        await up(operator, "web", web=service("ok:1", volumes=UPLOADS), worker=service("ok:2"))
    assert len(operator._view.history.revisions_of(stored(operator, "shop_web").id)) == 2

    await compose(operator, "rollback")

    assert images(operator, "shop_worker") == ["ok:1"]


@story(on_workers)
async def test_a_retried_release_begun_by_an_older_client_is_rolled_back_as_one_deployment(operator):
    def release(tag):
        web = service(f"ok:{tag}", volumes=UPLOADS, depends_on=AFTER_MIGRATION)
        return {"migrate": service(f"once:{tag}"), "web": web, "worker": service(f"ok:{tag}")}

    record_runs(operator, failing=["once:2"])
    with earlier_client():
        await up(operator, **release(1))
        await up(operator, status=1, **release(2))
    record_runs(operator)
    await up(operator, **release(2))

    await compose(operator, "rollback")

    assert images(operator, "shop_web") == images(operator, "shop_worker") == ["ok:1"]


@story(on_workers)
async def test_the_up_that_adds_the_default_writer_label_starts_only_a_crashed_service(operator):
    runs = record_runs(operator, failing=["once:web"], seconds=60)
    services = {
        "db": service("ok:1", volumes=["data:/data"]),
        "seed": service("once:seed", volumes=["seeds:/seeds"], depends_on=["db"]),
        "web": service("once:web", volumes=UPLOADS, restart="no"),
    }
    with earlier_client():
        await up(operator, **services)
    await asyncio.sleep(120)
    (db_task,) = operator.running()
    runs.clear()

    await up(operator, **services)

    assert runs == ["once:web"]
    assert db_task.id in {task.id for task in operator.running()}


@story(on_workers)
async def test_a_dry_run_finds_no_drift_in_what_an_earlier_client_deployed(operator):
    web = service("ok:1", volumes=UPLOADS)
    with earlier_client():
        await up(operator, web=web)

    assert "Nothing would change" in await up(operator, "--dry-run --exit-code", web=web)

    await up(operator, web=web)
    web["x-swarmlet"] = {"single_writer": True}
    await up(operator, "--dry-run --exit-code", status=2, web=web)
