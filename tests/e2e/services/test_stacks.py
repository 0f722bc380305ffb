"""A stack from its first deploy to its removal, on three managers."""

import json
from pathlib import Path
from typing import Any

from tests.e2e.labs import Commands

SHOP = """
x-quick: &quick
  image: none
  stop_grace_period: 1s
  networks: [back]

services:
  web:
    <<: *quick
    command: sleep ${SECONDS:-3600}
    environment: {COLOUR: green}
    depends_on: {db: {condition: service_healthy}}
    deploy: {replicas: 2, update_config: {monitor: 500ms, parallelism: 2}}
  db:
    <<: *quick
    command: sh -c "sleep 0.5; touch ready; exec sleep 3600"
    healthcheck: {test: "test -f ready", interval: 200ms, retries: 20}
  extra: {<<: *quick, command: sleep 3600}

networks:
  back: {attachable: true}
"""


def test_a_stack_is_deployed_changed_pruned_and_removed(healthy_lab: Commands, tmp_path: Path) -> None:
    file = tmp_path / "shop.yml"

    def deploy(text: str, *flags: str) -> str:
        file.write_text(text)
        return healthy_lab.swarmlet("stack", "deploy", *flags, "-c", str(file), "shop")

    def services() -> dict[str, Any]:
        names = healthy_lab.swarmlet("stack", "services", "--format", "{{.Name}}", "shop").split()
        found = json.loads(healthy_lab.swarmlet("service", "inspect", *names))
        return {service["Spec"]["Name"]: service for service in found}

    output = deploy(SHOP)

    assert output.index("Creating service shop_db") < output.index("Creating service shop_web")
    assert {"Name": "shop", "Services": "3"} in healthy_lab.rows("stack", "ls")
    replicas = {row["Name"]: row["Replicas"] for row in healthy_lab.rows("stack", "services", "shop")}
    assert replicas == {"shop_db": "1/1", "shop_extra": "1/1", "shop_web": "2/2"}
    tasks = healthy_lab.swarmlet("stack", "ps", "--format", "{{.Name}}", "shop").split()
    assert tasks == ["shop_db.1", "shop_extra.1", "shop_web.1", "shop_web.2"]

    before = services()
    output = deploy(SHOP)

    assert {name: s["Version"] for name, s in services().items()} == {
        name: s["Version"] for name, s in before.items()
    }
    assert "Waiting" not in output

    blue = SHOP.replace("green", "blue").replace("  extra: {<<: *quick, command: sleep 3600}\n", "")
    output = deploy(blue, "--prune")

    assert "Removing service shop_extra" in output
    after = services()
    assert after.keys() == {"shop_db", "shop_web"}
    assert after["shop_db"]["Version"] == before["shop_db"]["Version"]
    assert after["shop_web"]["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"] == ["COLOUR=blue"]

    healthy_lab.swarmlet("stack", "rm", "shop")

    assert "shop" not in [row["Name"] for row in healthy_lab.rows("stack", "ls")]
    assert "shop_back" not in [row["Name"] for row in healthy_lab.rows("network", "ls")]
