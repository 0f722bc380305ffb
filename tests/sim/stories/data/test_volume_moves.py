"""`volume move` takes a service with all its volumes, in one stop, or leaves all where they are."""

import asyncio
import sys
from unittest import mock

import click
import pytest

from swarmlet.api import pb
from swarmlet.cli.commands.volume import transfer
from swarmlet.client import losses
from swarmlet.manager.volumes import mover as volume_mover
from swarmlet.rules.data.volumes import is_moving, volume_names
from tests.sim.harness.operators.member_operator import operating
from tests.sim.harness.runs.search import without_collection
from tests.sim.harness.world.clock import run_virtually
from tests.sim.harness.world.volumes import Copy

SERVICES = {"web": "ab", "worker": "bc", "db": "d"}
"""Their volumes. The first two share one."""


class Shop:
    """Services whose volumes are on w0. After every transaction, a, b and c must be claimed for one node."""

    def __init__(self, operator):
        self.operator = operator
        self.world = operator.world
        self.view = operator.world.invariants.truth.view
        self.started = []

    async def open(self, flags):
        await self.run("node update --label-add first=yes w0")
        for name, volumes in SERVICES.items():
            mounts = " ".join(f"--mount source={volume},target=/{volume}" for volume in volumes)
            await self.run(
                f"service create --name {name} --no-resolve-image --update-monitor 1s {flags} {mounts} "
                "--constraint node.labels.first==yes ok:1"
            )
        await self.run("node update --label-add first=yes w1")
        for name, copy in self.volumes("w0").items():
            copy.data = name.encode()

    def hear(self, change):
        task = change.new
        if isinstance(task, pb.Task) and change.old is None:
            self.started.append(task.service_name)
        if isinstance(task, pb.Task) and task.status.state == pb.TASK_STATE_RUNNING:
            data = {name: self.volumes(task.node_id)[name].data.decode() for name in volume_names(task)}
            if any(name != text for name, text in data.items()):
                self.world.invariants.violation(f"{task.name} runs without its data ({data})")
        if len({node for name, node in self.claims().items() if name in "abc"}) > 1:
            self.world.invariants.violation(f"the volumes are apart ({self.claims()})")
        return False

    async def run(self, line, status=0):
        result = await self.operator.run(line)
        assert result.status == status
        return result.stdout + result.stderr

    def volumes(self, node):
        return self.world.hosts[node].engine.volumes

    def claims(self):
        return {claim.spec.name: claim.spec.node_id for claim in self.view.volume_claims}

    def places(self):
        return {task.service_name: task.node_id for task in self.operator.running()}

    async def between_two_volumes(self):
        assert await self.world.until(lambda: "a" in self.volumes("w1"), 30.0, poll_seconds=0.05)
        assert "c" not in self.volumes("w1")

    async def at_rest(self):
        assert await self.world.until(lambda: not any(map(is_moving, self.view.volume_claims)), 120.0)
        await self.operator.until_at_rest()


STAYED = {"web": "w0", "worker": "w0", "db": "w0"}
MOVED = {"web": "w1", "worker": "w1", "db": "w0"}


@pytest.fixture
def run_scenario(tmp_path):
    def run(story, *, managers=1, flags="--pin-volumes"):
        async def main():
            async with operating(tmp_path, managers=managers, workers=2) as operator:
                shop = Shop(operator)
                try:
                    await shop.open(flags)
                    with operator.world.invariants.truth.watching(shop.hear):
                        await story(shop)
                    assert operator.world.invariants.violations == []
                finally:
                    sys.stdout.write("\n".join(operator.story))

        with without_collection():
            run_virtually(main)

    return run


@pytest.mark.parametrize(
    "flags",
    ["--pin-volumes", "", "--pin-volumes --restart-condition none", "--pin-volumes --max-unavailable 1"],
)
def test_claiming_another_copy_replaces_the_tasks_that_use_the_old_one(run_scenario, flags):
    async def story(shop):
        await shop.run("volume move d w1")
        await shop.at_rest()

        said = await shop.run("volume claim --force d w0")
        await shop.world.until(lambda: shop.places() == STAYED, 30.0)

        assert "the tasks of db that use another node's copy are replaced now" in said
        assert shop.places() == STAYED
        assert shop.started == ["db", "db"]
        assert not any(claim.evicts_tasks for claim in shop.view.volume_claims)
        assert "All is well" in await shop.run("status")

    run_scenario(story, flags=flags)


@pytest.mark.parametrize("flags", ["--pin-volumes", ""], ids=["pinned", "unpinned"])
def test_services_move_with_all_their_volumes_in_one_stop(run_scenario, flags):
    async def story(shop):
        said = await shop.run("volume move a w1")

        assert "leave service web nowhere to run with all its data, so the move includes b, c" in said
        assert "stops services web, worker" in said
        assert shop.places() == MOVED and sorted(shop.started) == ["web", "worker"]
        assert "Volume b is on w1 already" in await shop.run("volume move b w1")
        assert "swarmlet volume rm --node w0 a b c" in await shop.run("volume move a w0", status=1)
        await shop.run(said.partition("old copies: swarmlet ")[2].splitlines()[0])
        assert set(shop.volumes("w0")) == {"d"}

    run_scenario(story, flags=flags)


def test_a_move_prompts_at_a_terminal_only_if_more_volumes_would_move_and_can_be_declined(run_scenario):
    async def story(shop):
        warnings = losses.Warnings()
        warnings.can_ask = True
        with (
            mock.patch.object(transfer, "Warnings", lambda: warnings),
            mock.patch.object(click, "confirm", return_value=False),
        ):
            assert "nothing was changed" in await shop.run("volume move a w1", status=1)
            await asyncio.sleep(10.0)
            assert shop.places() == STAYED and shop.started == []

            await shop.run("volume move d w1")

    run_scenario(story)


def test_a_new_leader_finishes_a_move_interrupted_between_two_volumes(run_scenario):
    async def story(shop):
        await shop.run("volume move --detach a w1")
        await shop.between_two_volumes()

        shop.world.crash(shop.world.leader().address)

        assert "Volume c is on w1." in await shop.run("volume move c w1")
        assert shop.places() == MOVED and sorted(shop.started) == ["web", "worker"]

    run_scenario(story, managers=3)


def test_a_move_that_is_cancelled_between_two_volumes_leaves_all_where_they_were(run_scenario):
    async def story(shop):
        await shop.run("volume move --detach a w1")
        await shop.between_two_volumes()

        await shop.run("volume move --cancel c")
        await shop.at_rest()

        assert shop.places() == STAYED and shop.volumes("w1") == {}

    run_scenario(story)


@pytest.mark.parametrize("change", ["--availability drain", "--availability pause", "--label-rm first"])
@pytest.mark.parametrize("is_noticed_last", [False, True], ids=["while copying", "at the end"])
def test_a_move_is_abandoned_if_its_services_can_no_longer_run_on_the_target(
    run_scenario, monkeypatch, change, is_noticed_last
):
    if is_noticed_last:
        monkeypatch.setattr(volume_mover, "PROGRESS_SECONDS", 3600.0)

    async def story(shop):
        await shop.run("volume move --detach a w1")
        await shop.between_two_volumes()

        await shop.run(f"node update {change} w1")
        await shop.at_rest()

        assert shop.places() == STAYED and shop.volumes("w1") == {}
        assert all("w1" in claim.move.error for claim in shop.view.volume_claims if claim.spec.name in "abc")

    run_scenario(story)


def test_a_move_whose_target_is_lost_between_two_volumes_moves_all_at_the_next_attempt(run_scenario):
    async def story(shop):
        await shop.run("volume move --detach a w1")
        await shop.between_two_volumes()

        shop.world.crash("w1", power=True)
        await shop.at_rest()
        assert shop.places() == STAYED

        await shop.operator.recover()
        await shop.run("volume move a w1")
        assert shop.places() == MOVED

    run_scenario(story)


def test_no_volume_moves_if_a_service_that_shares_one_cannot_follow(run_scenario):
    async def story(shop):
        await shop.run("service update --constraint-add node.hostname==w0 worker")

        said = await shop.run("volume move a w1", status=1)

        assert "only move together with b" in said and "service worker cannot run on w1" in said
        assert shop.places() == STAYED

    run_scenario(story)


def test_the_volumes_of_a_stopped_service_move_too(run_scenario):
    async def story(shop):
        await shop.run("service scale worker=0")

        await shop.run("volume move a w1")
        await shop.run("service scale worker=1")

        assert shop.places() == MOVED

    run_scenario(story)


def test_a_move_names_a_conflicting_old_copy_on_the_target_and_its_advice_works(run_scenario):
    async def story(shop):
        await shop.run("service update --mount-add source=e,target=/e db")
        shop.volumes("w1")["e"] = Copy(b"old")

        said = await shop.run("volume move d w1")

        assert "service db will have nowhere to run until its volume e is on w1 too" in said
        for command in said.split('"')[1::2]:
            await shop.run(command.removeprefix("swarmlet "))
        assert shop.places()["db"] == "w1"

    with mock.patch.object(Shop, "hear", lambda *_: False):
        run_scenario(story)
