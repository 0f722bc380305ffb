"""Two projects run the same program on the same data."""

import asyncio

import yaml

from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.stories.compose.releases import run

BOUND = {"driver_opts": {"type": "none", "o": "bind", "device": "/srv/media"}}


async def deploy(operator, project, volume=BOUND, target="/media", **keys):
    placement = {"constraints": ["node.hostname==w0"]}
    app = {"image": "ok:1", "volumes": [f"media:{target}"], "deploy": {"placement": placement}, **keys}
    file = operator._directory / "compose.yaml"
    file.write_text(yaml.safe_dump({"services": {"app": app}, "volumes": {"media": volume}}))
    await run(operator, f"compose -f {file} -p {project} up --pull never --allow-data-loss")


def running(operator):
    return sorted(task.service_name for task in operator.running())


@story(
    on_workers,
    {"keys": {}, "running": ["blue_app", "green_app"]},
    {"keys": {"x-swarmlet": {"single_writer": True}}, "running": ["blue_app"]},
    {"keys": {"target": "/var/lib/mysql"}, "running": ["blue_app"]},
    {"keys": {"volume": {"name": "media"}}, "running": ["blue_app"]},
)
async def test_two_projects_share_a_bind_mounted_folder_unless_they_need_exclusive_access(operator):
    for project in ("blue", "green"):
        await deploy(operator, project, **operator.case["keys"])

    assert running(operator) == operator.case["running"]


@story(on_workers, {"flag": "--single-writer"}, {"flag": "--label-rm swarmlet.single-writer"})
async def test_a_single_writer_without_the_default_label_counts_as_explicit_until_its_next_up(operator):
    """Without the label, the service is as earlier releases have stored it."""
    await deploy(operator, "blue")
    await run(operator, f"service update {operator.case['flag']} blue_app")
    await deploy(operator, "green")
    (first_task,) = operator.running()

    await deploy(operator, "blue")
    await asyncio.sleep(10)

    assert running(operator) == ["blue_app", "green_app"]
    assert first_task.id in {task.id for task in operator.running()}
