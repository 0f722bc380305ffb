"""What the everyday commands print around a bad release, without a terminal."""

import re

from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story

CREATE = "service create --no-resolve-image --name web --replicas 2 --update-monitor 6s ok:1"
BREAK = "service update --no-resolve-image --image early:2 web"


def rollback_lines(result):
    return re.findall("^rollback: .*", result.stdout, re.MULTILINE)


@story(on_workers)
async def test_a_paused_update_is_marked_until_it_is_rolled_back(operator):
    await operator.run(CREATE)
    await operator.run(BREAK)
    assert "(update paused)" in (await operator.run("service ls")).stdout
    assert "paused" not in (await operator.run("service ls --format '{{.Replicas}}'")).stdout

    result = await operator.run("service rollback web")

    assert rollback_lines(result) == ["rollback: web returns to image ok:1"]
    assert "paused" not in (await operator.run("service ls")).stdout
    assert not rollback_lines(await operator.run("service scale web=3"))


@story(on_workers)
async def test_an_automatic_rollback_names_its_image_and_no_line_is_empty(operator):
    await operator.run(CREATE)

    result = await operator.run(f"{BREAK} --update-failure-action rollback")

    assert rollback_lines(result) == ["rollback: web returns to image ok:1"]
    assert not re.search(r": *$", result.stdout, re.MULTILINE)
