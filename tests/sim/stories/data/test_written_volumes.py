"""A project's anonymous volumes that are pinned by a write: with a route, or over an image's subfolder."""

import asyncio
import hashlib
from contextlib import asynccontextmanager
from unittest import mock

import yaml

from swarmlet.api import pb
from tests.sim.harness.operators import member_operator
from tests.sim.harness.story import story
from tests.sim.harness.world.volumes import Copy
from tests.sim.stories.compose.releases import compose, engines, run
from tests.sim.stories.data.lost_nodes import drain_for_a_while, hosts_of, lose_power, switch_on
from tests.simulated import SimulatedController

TARGET = "/data"
ROUTE = {"routes": ["shop.example.com:80"]}


class Engine(member_operator.MemberEngine):
    """Images declare a volume. Those named "seeded" have files there, as if inside a project's folder."""

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.mounted, self.reporters = {}, {}

    async def describe(self):
        description = await super().describe()
        description.engine.runtime = "docker"
        names = (self.mounted[task_id] for task_id in self.running_task_ids() if task_id in self.mounted)
        description.volumes.unwritten.extend(sorted(name for name in names if not self.volumes[name].data))
        for task_id, name in self.mounted.items():
            if self.volumes[name].data and task_id not in self.running_task_ids():
                description.volumes.unnamed.add(name=name, service="shop_web", target=TARGET, has_data=True)
        return description

    def controller(self, task, resources, progress):
        self.reporters[task.id] = progress
        return Controller(self, task)

    def create(self, task, behaviour):
        if task.service_name == "shop_web":
            names = [volume.name for volume in task.unnamed_volumes]
            self.mounted[task.id] = (names or [hashlib.sha256(task.id.encode()).hexdigest()])[0]
            self.volumes.setdefault(self.mounted[task.id], Copy())
        return super().create(task, behaviour)

    def on_started(self, task_id):
        super().on_started(task_id)
        self.changed()


class Controller(SimulatedController):
    def container_status(self):
        status = super().container_status()
        if status is not None and (name := self._runtime.mounted.get(self._spec.id)):
            volume = pb.UnnamedVolume(name=name, target=TARGET)
            image = self._spec.spec.container_spec.image
            if image.startswith("seeded"):
                volume.image = image
            else:
                status.unnamed_volumes.append(volume)
            if self._runtime.volumes[name].data:
                status.written_volumes.append(volume)
        return status


@asynccontextmanager
async def swarm(name, directory, **case):
    with mock.patch.object(member_operator, "MemberEngine", Engine):
        async with member_operator.on_workers(name, directory, **case) as operator:
            # The router runs on every node.
            await operator.run("node update --availability active m0")
            yield operator


KINDS = ({"image": "ok:1", "extension": ROUTE}, {"image": "seeded:1", "extension": {}})


async def up(operator, flags="", status=0, **changes):
    settings = operator.case = {**operator.case, **changes}
    web = {
        "image": settings["image"],
        "restart": "always",
        "deploy": {"placement": {"constraints": ["node.role==worker"]}},
        "environment": {"V": settings.get("version", "1")},
        "x-swarmlet": settings["extension"],
    }
    (operator._directory / "compose.yaml").write_text(yaml.safe_dump({"services": {"web": web}}))
    return await compose(operator, f"up {flags}", status)


def containers(operator):
    return [
        (e, task_id) for e in engines(operator) for task_id in e.running_task_ids() if task_id in e.mounted
    ]


def contents(operator):
    return [engine.volumes[engine.mounted[task_id]].data for engine, task_id in containers(operator)]


def write(engine, task_id, *, is_noticed=True):
    engine.volumes[engine.mounted[task_id]].data = b"post"
    if is_noticed:
        engine.reporters[task_id]("")
        engine.changed()


async def counts_during(operator, act):
    """Returns the numbers of containers that have run at once."""
    acting, counts = asyncio.ensure_future(act), set()
    while not acting.done():
        counts.add(len(containers(operator)))
        await asyncio.sleep(0.02)
    await acting
    return counts


@story(swarm, *KINDS)
async def test_a_written_volume_survives_every_replacement_and_has_one_writer(operator):
    await up(operator)
    write(*containers(operator)[0])
    (home,) = hosts_of(operator, "shop_web")

    assert max(await counts_during(operator, up(operator, version="2"))) == 1
    await compose(operator, "rollback")
    await drain_for_a_while(operator, home)
    await lose_power(operator, home)
    assert contents(operator) == []
    await switch_on(operator, home)
    await compose(operator, "down")
    await up(operator)

    assert contents(operator) == [b"post"]


@story(swarm, *KINDS)
async def test_a_write_just_before_a_crash_is_kept(operator):
    await up(operator)
    ((engine, task_id),) = containers(operator)

    write(engine, task_id, is_noticed=False)
    engine.end_task(task_id)
    await asyncio.sleep(30)

    assert contents(operator) == [b"post"]


@story(swarm, *KINDS)
async def test_a_first_write_during_an_update_reaches_the_successor(operator):
    await up(operator)
    (old,) = containers(operator)
    updating = asyncio.create_task(up(operator, version="2"))
    await operator.world.until(lambda: sum(len(e.mounted) for e in engines(operator)) == 2, 30)

    write(*old, is_noticed=False)
    await updating
    await asyncio.sleep(30)

    assert contents(operator) == [b"post"]


@story(swarm, {"first": ROUTE}, {"first": {}})
async def test_a_routed_service_that_writes_nothing_starts_first_and_fails_over(operator):
    await up(operator, image="ok:1", extension=operator.case["first"])
    await up(operator, extension=ROUTE)

    assert await counts_during(operator, up(operator, version="2")) == {1, 2}
    await lose_power(operator, *hosts_of(operator, "shop_web"))

    assert contents(operator) == [b""]


@story(swarm)
async def test_adding_and_removing_a_route_keeps_the_data(operator):
    await up(operator, image="ok:1", extension={})
    write(*containers(operator)[0])

    for version, extension in (("2", ROUTE), ("3", ROUTE), ("4", {})):
        await up(operator, version=version, extension=extension)
        assert contents(operator) == [b"post"]


@story(swarm, {"image": "ok:1", "extension": {**ROUTE, "pin_volumes": False}})
async def test_a_cache_fails_over_although_it_is_written(operator):
    await up(operator)
    write(*containers(operator)[0])

    await lose_power(operator, *hosts_of(operator, "shop_web"))

    assert contents(operator) == [b""]


@story(swarm, KINDS[1])
async def test_a_new_image_is_refused_only_after_a_write_and_a_rollback_finds_the_data(operator):
    await up(operator)
    await up(operator, image="seeded:2")
    write(*containers(operator)[0])
    await asyncio.sleep(1)

    assert "--allow-data-loss" in await up(operator, image="seeded:3", status=1)
    assert contents(operator) == [b"post"]
    await up(operator, "--allow-data-loss")
    assert contents(operator) == [b""]
    assert "has left data" in (await operator.run("status")).stdout

    await run(operator, "service rollback shop_web")
    assert contents(operator) == [b"post"]


@story(swarm, KINDS[0])
async def test_a_routed_service_that_writes_only_to_tmp_starts_first_and_fails_over(operator):
    with mock.patch(f"{__name__}.TARGET", "/tmp"):
        await up(operator)
        write(*containers(operator)[0])

        assert min(await counts_during(operator, up(operator, version="2"))) == 1
        write(*containers(operator)[0])
        await lose_power(operator, *hosts_of(operator, "shop_web"))

        assert len(hosts_of(operator, "shop_web")) == 1
