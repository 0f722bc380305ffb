"""A build is exported only if the swarm lacks it, and one image only once."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from swarmlet.api import pb
from swarmlet.cli.images import exports
from swarmlet.cli.images.archive import SavedImage
from swarmlet.cli.images.exports import LocalImage, push_builds
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError
from tests.unit.cli.images.archives import APPLICATION, BASE, classic, tar_of

AMD, ARM = "linux/amd64", "linux/arm64"
LAYERS = {"one": (BASE,), "two": (BASE, APPLICATION)}
"""By the id of a local image."""


class Swarm:
    """Stores pushed images, and wants the archive of those that no node holds."""

    def __init__(self, client):
        self.client, self.exported, self.specs, self.held, self.pushes = client, [], {}, set(), 0

    def save(self, name, image_id):
        self.exported.append(image_id)
        return nullcontext(SavedImage(name, tar_of(classic(*LAYERS[image_id]))))

    def push_image(self, requests):
        responses = self._responses(requests)
        return type("Call", (), {"__iter__": lambda _: responses, "cancel": lambda _: None})()

    def _responses(self, requests):
        spec = next(requests).spec
        if spec.name not in self.held:
            yield pb.PushImageResponse(layers_present=0)
            assert list(requests)
        self.held.add(spec.name)
        self.specs[spec.name] = spec
        self.pushes += 1
        yield pb.PushImageResponse(stored_on=["a"])

    def build(self, ids, platforms=(AMD,), **flags):
        """Pushes the local images with these ids. Returns their names in the swarm, and the exported ids."""
        self.exported = []
        builds = {
            f"{name}:latest": {platform: [LocalImage(name, image_id)] for platform in platforms}
            for name, image_id in ids.items()
        }
        specs = push_builds(self.client, builds, {"quiet": True, "dry_run": False, **flags})
        return [spec.name for spec in specs.values()], self.exported


@pytest.fixture
def swarm(monkeypatch, tmp_path):
    for method in ("check", "await_restart"):
        monkeypatch.setattr(f"swarmlet.client.client.Address.{method}", lambda *_: None)
    client = Client(str(tmp_path / "socket"), 30, is_patient=False, stale=False, answer_bytes_max=None)
    swarm = Swarm(client)
    client.control = SimpleNamespace(PushImage=swarm.push_image)
    monkeypatch.setattr(exports, "saved_image", swarm.save)
    monkeypatch.setattr(
        exports, "list_images", lambda _: [pb.ListedImage(image={"spec": s}) for s in swarm.specs.values()]
    )
    return swarm


def test_an_image_of_several_services_is_exported_once(swarm):
    names, exported = swarm.build({"web": "one", "worker": "one", "db": "two"})

    assert (len(set(names)), exported) == (3, ["one", "two"])


def test_an_unchanged_image_is_pushed_again_without_an_export(swarm):
    names, _ = swarm.build({"web": "one", "worker": "one"})

    assert swarm.build({"web": "one", "worker": "one"}) == (names, [])
    assert swarm.build({"web": "one", "worker": "one"}, dry_run=True) == (names, [])
    assert swarm.pushes == 4


def test_a_changed_image_is_exported(swarm):
    (first,), _ = swarm.build({"web": "one"})

    (second,), exported = swarm.build({"web": "two"})

    assert (second != first, exported) == (True, ["two"])


def test_an_image_that_no_node_holds_any_more_is_exported_again(swarm):
    names, _ = swarm.build({"web": "one"})
    swarm.held.clear()

    assert swarm.build({"web": "one"}) == (names, ["one"])
    assert swarm.held == set(names)


def test_a_platform_that_an_existing_image_lacks_is_named_each_time(swarm, capsys):
    swarm.build({"web": "one"})

    for _ in range(2):
        swarm.build({"web": "one"}, (AMD, ARM), no_build=True)
        assert f"is not for {ARM}" in capsys.readouterr().err


@pytest.mark.parametrize(("platforms", "no_build"), [((ARM,), True), ((AMD, ARM), False)])
def test_an_image_for_no_node_or_a_build_for_the_wrong_platform_is_refused(swarm, platforms, no_build):
    with pytest.raises(CliError, match=f"is for {AMD}, but the nodes are {ARM}"):
        swarm.build({"web": "one"}, platforms, no_build=no_build)
