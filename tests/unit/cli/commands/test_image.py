"""What commands say about pushed images that the swarm knows, has lost, or never had."""

import pytest

from swarmlet.api import pb
from swarmlet.api.pushed_images import pushed_name
from swarmlet.cli.commands.swarm.recovery import _wait_for_services
from swarmlet.client.options import GlobalOptions

VARIANTS = [pb.ImageVariant(platform="linux/arm64", digest="sha256:1", size_bytes=5_000_000)]
NAME = pushed_name("shop", VARIANTS)


@pytest.fixture
def objects():
    return [pb.PushedImage(id="image", spec=pb.PushedImageSpec(name=NAME, variants=VARIANTS))]


def test_a_service_gets_the_platforms_of_its_pushed_image(cluster):
    created = cluster.run("service", "create", "-d", "--name", "web", NAME)

    assert (created.exit_code, created.stderr) == (0, "")
    (platform,) = cluster.service("web").spec.task_template.placement.platforms
    assert (platform.os, platform.architecture) == ("linux", "arm64")


def test_an_image_that_was_never_pushed_is_refused(cluster):
    refused = cluster.run("service", "create", "-d", "--name", "web", pushed_name("other", VARIANTS))

    assert refused.exit_code == 1 and "is not in the swarm" in refused.stderr
    assert list(cluster.view.services) == []


def test_a_lost_image_is_named_and_a_restore_does_not_wait_for_its_services(cluster):
    cluster.stuck.add("web")
    cluster.run("service", "create", "-d", "--name", "web", NAME)
    client = GlobalOptions(host=str(cluster.socket), timeout_seconds=30).connect()

    listed = cluster.run("image", "ls")

    assert listed.stdout.splitlines()[1].split()[:3] == [NAME, "linux/arm64", "5MB"]
    assert f"image {NAME} of web is on no node that is up: push it again" in listed.stderr
    assert [line.partition(":")[0] for line in _wait_for_services(client, 3600)] == ["service web"]


def test_a_swarm_without_engines_takes_no_image(cluster):
    assert "no node can take an image" in cluster.run("image", "push", "shop").stderr
