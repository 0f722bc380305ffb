"""What commands say about pushed images that the swarm knows, has lost, or never had."""

from types import SimpleNamespace

import pytest

from swarmlet.api import pb
from swarmlet.api.pushed_images import pushed_name
from swarmlet.cli.commands.swarm.recovery import _wait_for_services
from swarmlet.cli.images import build
from swarmlet.cli.images.push import node_platforms
from swarmlet.client.options import GlobalOptions

VARIANTS = [pb.ImageVariant(platform="linux/arm64", digest="sha256:1", size_bytes=5_000_000)]
NAME = pushed_name("shop", VARIANTS)


@pytest.fixture
def objects():
    spec = pb.PushedImageSpec(name=NAME, variants=VARIANTS, local_names=["shop:2", "shop:latest"])
    return [pb.PushedImage(id="image", spec=spec)]


def test_lists_and_histories_name_a_pushed_image_as_its_user_did(cluster):
    for image in ("shop:1", NAME):
        cluster.run(
            "stack", "deploy", "-d", "-c", "-", "shop", input=f"services: {{web: {{image: '{image}'}}}}"
        )

    shown = f"shop:2@{NAME.rpartition(':')[2][:7]}"
    assert cluster.run("image", "ls").stdout.endswith(" shop:2, shop:latest\n")
    assert cluster.run("service", "history", "shop_web").stdout.endswith(f" image shop:1 -> {shown}\n")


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


def test_a_swarm_without_engines_refuses_an_image_push(cluster):
    assert "no node can take an image" in cluster.run("image", "push", "shop").stderr


@pytest.mark.parametrize(("named", "expected"), [("nginx:1", "nginx:1"), ("example.com/shop:1", NAME)])
def test_a_deployment_keeps_a_pushed_image_only_if_the_files_build_it(cluster, tmp_path, named, expected):
    file = tmp_path / "compose.yaml"
    file.write_text(f"services: {{web: {{image: '{named}'}}}}")
    up = ("compose", "-f", str(file), "-p", "shop", "up", "-d")
    cluster.run(*up)
    assert cluster.run("service", "update", "-d", "--image", NAME, "shop_web").exit_code == 0

    cluster.run(*up)

    assert cluster.service("shop_web").spec.task_template.container_spec.image == expected


def test_a_deployment_without_a_build_keeps_the_built_image_of_a_pre_start_step(
    cluster, tmp_path, monkeypatch
):
    file = tmp_path / "compose.yaml"
    file.write_text(
        "services: {app: {image: shop, build: .}, "
        "web: {image: nginx, pre_start: [{image: shop}, {image: 'shop:2'}]}}"
    )
    monkeypatch.setattr(build, "run_docker", lambda *_, **__: SimpleNamespace(returncode=0, stdout=b""))
    monkeypatch.setattr(build, "node_platforms", lambda _: ["linux/arm64"])
    pushed = {"shop:latest": pb.PushedImageSpec(name=NAME, variants=VARIANTS)}
    monkeypatch.setattr(build, "push_builds", lambda *_: pushed)
    deploy = ("stack", "deploy", "--detach", "--quiet", "-c", str(file), "shop")
    built = cluster.run(*deploy, "--build")
    assert built.exit_code == 0, built.output

    assert cluster.run(*deploy, "--resolve-image=changed").exit_code == 0

    assert cluster.service("shop_app").spec.task_template.container_spec.image == NAME
    assert [step.image for step in cluster.service("shop_web").spec.pre_start.steps] == [NAME, "shop:2"]


@pytest.mark.parametrize(
    "absence",
    [{"status": {"state": pb.NODE_STATE_DOWN}}, {"spec": {"availability": pb.NODE_AVAILABILITY_DRAIN}}],
)
def test_a_push_warns_of_a_platform_whose_nodes_are_down_or_drained(capsys, absence):
    nodes = [pb.Node(), pb.Node(**absence)]
    for node, architecture in zip(nodes, ("x86_64", "aarch64"), strict=True):
        node.description.engine.runtime, node.description.feature_level = "docker", 1000
        node.description.platform.os, node.description.platform.architecture = "linux", architecture

    assert node_platforms(SimpleNamespace(find=lambda _: nodes)) == ["linux/amd64"]
    assert "linux/arm64 is left out" in capsys.readouterr().err
