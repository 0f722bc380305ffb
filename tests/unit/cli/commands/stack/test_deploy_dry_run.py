"""`--dry-run` of `stack deploy` and `service update`."""

import json

import pytest

from swarmlet.cli.commands.service import change
from swarmlet.cli.images import resolve as images
from swarmlet.registry.pinning import PinnedImage
from tests.builders import a_node
from tests.unit.cli.cluster import Cluster

SHOP = """
services:
  web: {image: web:1, ports: ["80:80"], environment: {COLOUR: green}, configs: [site], deploy: {replicas: 2}}
  old: {image: "old:1"}
configs: {site: {content: "listen 80;\\nroot /srv;\\n"}}
"""


@pytest.fixture
def objects():
    return (a_node(),)


def deploy(cluster: Cluster, text: str, *flags: str):
    return cluster.run("stack", "deploy", "--detach", "-c", "-", *flags, "shop", input=text)


@pytest.fixture
def shop(cluster: Cluster) -> Cluster:
    assert deploy(cluster, SHOP, "--detach=false").exit_code == 0
    return cluster


def test_a_dry_run_prints_the_plan_and_changes_nothing(shop: Cluster) -> None:
    index = shop.fixture.store.applied_index
    edited = SHOP.replace("green", "blue").replace("listen 80", "listen 81").replace("  old:", "  new:")

    result = deploy(shop, edited, "--dry-run", "--prune")

    config_id = shop.view.configs.by_name("shop_site").id
    assert (result.exit_code, shop.fixture.store.applied_index) == (0, index)
    assert result.stdout == f"""\
~ update config shop_site
    @@ -1,2 +1,2 @@
    -(not shown)
    +listen 81;
     root /srv;
- remove service shop_old
    Tasks: 1 removed
+ create service shop_new
    TaskTemplate.ContainerSpec.Image: "old:1"
    Mode.Replicated.Replicas: 1
    Tasks: 1 created
~ update service shop_web
    TaskTemplate.ContainerSpec.Env[COLOUR]: (not shown) -> "blue"
    TaskTemplate.ContainerSpec.Configs[shop_site].ConfigID: "{config_id}" -> "(new version)"
    Tasks: 2 replaced

Dry run: 1 to create, 2 to update, 1 to remove. Nothing was changed.
"""  # fmt: skip


def test_the_exit_code_tells_changed_from_unchanged_and_from_refused(shop: Cluster) -> None:
    flags = ("--dry-run", "--exit-code")
    unchanged = deploy(shop, SHOP, *flags)

    assert (unchanged.exit_code, unchanged.stdout) == (0, "Nothing would change.\n")
    assert deploy(shop, SHOP.replace("web:1", "web:2"), *flags).exit_code == 2
    assert deploy(shop, SHOP.replace("replicas: 2", "mode: global"), *flags).exit_code == 1


@pytest.mark.parametrize("flag", ["--exit-code", "--format={{.Changed}}"])
def test_dry_run_flags_never_cause_a_deployment(shop: Cluster, flag: str) -> None:
    before = shop.versions()

    for result in (
        deploy(shop, SHOP.replace("web:1", "web:2"), flag),
        shop.run("service", "update", flag, "--force", "shop_web"),
    ):
        assert result.exit_code == 1 and "can only be used with --dry-run" in result.output
    assert shop.versions() == before


def test_images_are_compared_by_their_digests(shop: Cluster, monkeypatch) -> None:
    shop.runtime = "docker"
    digest = "@sha256:" + "a" * 64
    monkeypatch.setattr(images, "pin_all", lambda names: {n: PinnedImage(n + digest) for n in names})

    found = json.loads(deploy(shop, SHOP, "--dry-run", "--format", "json").stdout)

    assert found["Changed"] and found["Changes"][-1] == {
        "Action": "update",
        "Kind": "service",
        "Name": "shop_web",
        "Settings": [
            {
                "Path": "TaskTemplate.ContainerSpec.Image",
                "Old": "web:1",
                "New": f"web:1{digest}",
                "Hidden": False,
            }
        ],
        "After": [],
        "Tasks": {"Replaced": 2, "Created": 0, "Removed": 0, "Kept": 0},
        "Unplaced": [],
    }


def test_a_dry_run_previews_a_service_update_and_a_rollback(shop: Cluster) -> None:
    def dry_run(*flags: str, service: str = "shop_web"):
        return shop.run("service", "update", "--dry-run", "--exit-code", *flags, service)

    before = shop.versions()
    result = dry_run("--replicas", "3", "--reserve-memory", "100G")

    assert result.exit_code == 2
    assert "    Mode.Replicated.Replicas: 2 -> 3\n    Tasks: 2 replaced, 1 created\n" in result.stdout
    assert "3 tasks would find no node: no suitable node (insufficient resources on 1 node" in result.stdout
    assert "Tasks: none replaced" in dry_run("--label-add", "a=b", service="shop_old").stdout
    assert dry_run("--env-add", "COLOUR=green").exit_code == 0
    assert "does not have a previous spec" in dry_run("--rollback").output
    refused = shop.run("service", "update", "--dry-run", "--publish-add", "80:81", "shop_old")
    assert refused.exit_code == 1 and "already in use" in refused.output
    assert shop.versions() == before
    shop.run("service", "update", "--detach", "--env-add", "COLOUR=red", "shop_web")
    assert "Env[COLOUR]: changed (not shown)" in dry_run("--rollback").stdout


def test_registry_credentials_count_as_a_change_only_if_they_differ(shop: Cluster, monkeypatch) -> None:
    update = ("service", "update", "--detach", "--with-registry-auth", "shop_web")
    monkeypatch.setattr(change, "_credentials", lambda *_: b"password")

    assert "RegistryAuth: changed (not shown)" in shop.run(*update, "--dry-run").stdout
    shop.run(*update)
    assert shop.run(*update, "--dry-run").stdout == "Nothing would change.\n"
