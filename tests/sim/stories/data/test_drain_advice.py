"""What a drain and the list of problems advise for replicas that have a pinned volume each."""

import asyncio
import re

import pytest
import yaml

from swarmlet.api import pb
from swarmlet.monitoring.view_model import NO_STANDING, ViewModel
from swarmlet.store.tables import wrap
from tests.sim.harness.operators.member_operator import STACK, member_file, operating
from tests.sim.harness.world.clock import run_virtually


def run_scenario(directory, story, *, workers):
    """Runs a story on three replicas whose volumes have the same name."""
    content = {**member_file(limit=None), "volumes": {"db": {}}}
    (file := directory / "replicas.yaml").write_text(yaml.safe_dump(content))

    async def main():
        async with operating(directory, managers=1, workers=workers) as operator:
            await operator.run("secret create key FILE")
            result = await operator.run(
                f"stack deploy --resolve-image never --detach=false -c {file} {STACK}"
            )
            assert result.status == 0, result.stderr
            await story(operator, operator.running()[0].node_id)

    run_virtually(main)


def problems(operator):
    view = operator.world.invariants.truth.view
    view_model = ViewModel({**NO_STANDING, "leader": "m0"})
    objects = (*view.nodes, *view.services, *view.tasks, *view.volume_claims)
    view_model.apply(pb.WatchEvent(object=wrap(each)) for each in objects)
    view_model.changes(max(task.created_at.seconds for task in view.tasks) + 60)
    return view_model.problems


@pytest.mark.parametrize(("workers", "is_free"), [(2, False), (3, True)])
def test_a_drain_suggests_a_volume_move_only_if_a_target_node_is_free(tmp_path, workers, is_free):
    async def story(operator, host):
        said = (await operator.run(f"node update --availability drain {host}")).stderr

        assert f"waits for {host}, which has its data" in said
        assert ("swarmlet volume move" in said) == is_free

    run_scenario(tmp_path, story, workers=workers)


@pytest.mark.parametrize("availability", ["drain", "pause"])
def test_a_task_that_waits_for_an_inactive_node_runs_once_the_advice_is_followed(tmp_path, availability):
    async def story(operator, host):
        await operator.run(f"node update --availability {availability} {host}")
        if availability == "pause":
            operator.crash_member(0)
        await asyncio.sleep(10.0)

        (problem,) = problems(operator)
        commands = re.findall(r'"swarmlet (.*?)"', problem.advice)
        assert commands[0] == f"node update --availability active {host}"
        await operator.run(commands[0])
        await asyncio.sleep(10.0)

        assert len(operator.running()) == 3 and not problems(operator)

    run_scenario(tmp_path, story, workers=2)
