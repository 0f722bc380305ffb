"""The frame filter in Debian's stock kernel, which also has encrypted overlays."""

import pytest

from tests.ipvs.encrypted_overlay import generation
from tests.network.namespace_hosts import Client
from tests.network.overlay.foreign_frames import scene_of

pytestmark = pytest.mark.root
SENDERS = ["stranger", "near", "far", "two"]


@pytest.mark.parametrize(("keys", "unfiltered"), [(None, SENDERS), (generation(1), ["two"])])
async def test_only_nodes_can_inject_frames_into_an_overlay(keys, unfiltered) -> None:
    async with scene_of(keys=keys) as scene:
        assert list(filter(scene.arrives, SENDERS)) == unfiltered

        await scene.admit()

        assert list(filter(scene.arrives, SENDERS)) == []


async def test_programs_on_nodes_reach_each_other_over_another_programs_vxlan() -> None:
    async with scene_of() as scene:
        address = scene.serve_over_other_vxlan("two")

        await scene.admit()

        assert Client(scene.host("one")).send_request(address, 80)[0] == "two"
