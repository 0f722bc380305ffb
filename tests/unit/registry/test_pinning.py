import json
import threading

import pytest

from swarmlet.api import pb
from swarmlet.registry.distribution import Image, RegistryUnreachable
from swarmlet.registry.pinning import CONCURRENT_LOOKUPS_MAX, PinnedImage, pin, pin_all
from tests.unit.registry.memory_registry import answering

FOUND = Image(f"sha256:{'a' * 64}", (("linux", "arm"), ("linux", "amd64")))


def test_images_are_looked_up_concurrently(monkeypatch):
    together = threading.Barrier(3, timeout=10)

    def look_up(_reference, _credentials):
        together.wait()
        return FOUND

    monkeypatch.setattr("swarmlet.registry.distribution.look_up", look_up)

    pinned = pin_all({"web": b"", "r.example/db:1": b"", "Not An Image": b"", "cache:2": b""})

    assert {image: each.name for image, each in pinned.items()} == {
        "web": f"web:latest@{FOUND.digest}",
        "r.example/db:1": f"r.example/db:1@{FOUND.digest}",
        "cache:2": f"cache:2@{FOUND.digest}",
        "Not An Image": "Not An Image",
    }
    # Nodes call it armv7l and the like.
    assert [p.architecture for p in pinned["web"].platforms] == ["", "amd64"]


def test_remaining_lookups_are_skipped_once_a_registry_is_unreachable(monkeypatch):
    first = threading.Barrier(CONCURRENT_LOOKUPS_MAX, timeout=10)
    requested = []

    def look_up(reference, _credentials):
        requested.append(reference)
        first.wait()
        raise RegistryUnreachable("r.example does not answer in time")

    monkeypatch.setattr("swarmlet.registry.distribution.look_up", look_up)

    pinned = pin_all({f"r.example/app:{number}": b"" for number in range(100)})

    assert len(requested) == CONCURRENT_LOOKUPS_MAX
    assert {each.reason for each in pinned.values()} == {"r.example does not answer in time"}


def test_no_registry_is_asked_for_an_image_that_is_given_by_its_id(monkeypatch):
    requested = []
    monkeypatch.setattr("swarmlet.registry.distribution.endpoints", lambda host: requested.append(host) or [])
    image = f"sha256:{'a' * 64}"

    pinned = pin_all({image: b""})[image]

    assert requested == []
    assert pinned == PinnedImage(image, reason="no registry knows an image by its id")


@pytest.mark.integration
def test_a_tag_is_pinned_although_its_configuration_cannot_be_fetched():
    manifest = json.dumps({"schemaVersion": 2, "config": {"digest": f"sha256:{'1' * 64}"}}).encode()

    with answering(
        lambda path, _: (200, {}, manifest) if "/manifests/" in path else (403, {}, b"")
    ) as address:
        pinned = pin(f"{address}/web:1", b"")

    assert "@sha256:" in pinned.name


@pytest.mark.parametrize(
    ("before", "image", "platforms"),
    [("web@sha256:1", "web@sha256:1", 1), ("web@sha256:1", "web@sha256:2", 0), ("web:2", "web:2", 0)],
)
def test_a_lookup_without_platforms_keeps_only_those_of_the_same_digest(before, image, platforms):
    task = pb.TaskSpec(container_spec={"image": before}, placement={"platforms": [{"os": "linux"}]})

    PinnedImage(image).apply_to(task)

    assert len(task.placement.platforms) == platforms
