"""The single writer that `compose up` sets unasked, which is no part of a release."""

from __future__ import annotations

from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose.releases import (
    compose,
    follow_advice,
    images,
    run,
    service,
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
async def test_the_default_single_writer_follows_the_replicas_that_a_rollback_keeps(operator):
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
async def test_scaling_a_service_with_a_volume_is_no_deployment(operator):
    for flags, tag in (("", 1), ("", 2), ("--scale web=2", 2), ("", 2)):
        await up(operator, flags, web=service(f"ok:{tag}", volumes=UPLOADS))

    await compose(operator, "rollback")

    assert (images(operator, "shop_web"), is_single_writer(operator)) == (["ok:1"], True)
