"""The frame filter in Debian's stock kernel, which also has encrypted overlays."""

from __future__ import annotations

import pytest

from tests.ipvs.encrypted_overlay import generation
from tests.network.overlay.foreign_frames import scene_of

pytestmark = pytest.mark.root
SENDERS = ["stranger", "near", "far", "two"]


@pytest.mark.parametrize(("keys", "unfiltered"), [(None, SENDERS), (generation(1), ["two"])])
async def test_only_nodes_put_frames_into_an_overlay(keys, unfiltered) -> None:
    async with scene_of(keys=keys) as scene:
        assert list(filter(scene.arrives, SENDERS)) == unfiltered

        await scene.admit()

        assert list(filter(scene.arrives, SENDERS)) == []
