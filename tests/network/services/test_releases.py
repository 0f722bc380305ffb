"""Releases of an application with a config, a migration and a PostgreSQL whose password it shares."""

import json
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import pytest

from swarmlet.lab.cluster import Lab
from tests.e2e.labs import Commands, running_lab
from tests.engine.engine import EngineMissing
from tests.network import postgres

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(600)]

STACK = """
x-app: &app
  image: shop:{version}
  entrypoint: [sh, /app]
  environment: {{V: "{version}"}}
  configs: [app, site]
  secrets: [pw]
  volumes: ["{directory}:/shared"]
  stop_grace_period: 1s
services:
  db:
    image: shop:1
    user: "70"
    command: [sh, /db]
    configs: [db]
    secrets: [pw]
    volumes: ["data:/data"]
    stop_signal: SIGINT
    healthcheck: {{test: "{bin}/psql -h /data -U postgres -c select", interval: 1s, start_period: 1m}}
    deploy: {{update_config: {{monitor: 1s}}}}
    x-swarmlet: {{pin_volumes: true}}
  web:
    <<: *app
    command: [web]
    depends_on: {{db: {{condition: service_healthy}}}}
    pre_start: [{{command: [migrate]}}]
    deploy: {{replicas: 3, update_config: {{monitor: 3s, failure_action: rollback}}}}
    x-swarmlet: {{update_canary: {canary}}}
  worker: {{<<: *app, command: [worker], depends_on: [web], deploy: {{update_config: {{monitor: 1s}}}}}}
volumes: {{data: }}
secrets: {{pw: {{file: {directory}/pw}}}}
configs:
  site: {{content: site{version}}}
  app:
    content: |
      export PGPASSWORD=$$(cat /run/secrets/pw)
      echo $$1 v$$V $$(cat /site) $$PGPASSWORD >>/shared/log
      [ $$1 = worker ] || {bin}/psql -h db -U postgres -c select || exit 2
      [ $$1 = migrate ] || exec sleep 1000000
      [ ! -e /shared/locked ]
  db:
    content: |
      set -e
      [ -e /data/pg ] || {bin}/initdb --auth=trust --no-sync --locale=C -D /data/pg
      printf 'local all all trust\\nhost all all all scram-sha-256\\n' >/data/pg/pg_hba.conf
      busybox rm -f /data/pg/postmaster.pid
      echo "alter user postgres password '$$(cat /run/secrets/pw)'" | {bin}/postgres --single -D /data/pg
      sleep 5
      exec {bin}/postgres -D /data/pg -h '*' -k /data -c shared_buffers=8MB
"""


@dataclass
class ReleasedStack:
    lab: Commands
    directory: Path

    def deploy(self, version: int, password: str, *flags: str, canary: int = 0, fails: bool = False) -> str:
        (self.directory / "pw").write_text(password)
        text = STACK.format(version=version, canary=canary, directory=self.directory, bin=postgres.programs())
        words = ("stack", "deploy", "--resolve-image=never", *flags, "-c", "-", "shop")
        return self.lab.swarmlet(*words, stdin=text, fails=fails, timeout=240)

    def started(self) -> list[str]:
        """What has started since the last call, with its version, config and password."""
        log = self.directory / "log"
        lines = log.read_text().splitlines() if log.exists() else []
        log.unlink(missing_ok=True)
        return lines

    def images(self) -> Counter[str]:
        return Counter(task["Image"] for task in self.lab.tasks("shop_web"))

    def revisions(self) -> int:
        return len(self.lab.rows("service", "history", "shop_web"))


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    directory = tmp_path_factory.mktemp("releases")
    try:
        postgres.write_image(directory / "image.tar")
    except EngineMissing as reason:
        pytest.skip(str(reason))
    with running_lab("--hosts", "--managers", "1", "--workers", "1", runtime="docker") as lab:
        for version in (1, 2, 3):
            Lab.load(lab.directory).load_image(directory / "image.tar", f"shop:{version}")
        shop = ReleasedStack(lab, directory)
        shop.deploy(1, "pw1")
        shop.started()
        yield shop


def test_a_release_waits_for_its_migration_survives_a_reboot_and_can_be_undone_whole(
    shop: ReleasedStack,
) -> None:
    (shop.directory / "locked").touch()
    assert "shop_worker was not deployed" in shop.deploy(2, "pw1", fails=True)
    assert shop.started() == ["migrate v2 site2 pw1"]
    assert shop.lab.rows("service", "history", "shop_web")[-1]["Author"] == "controller:auto-rollback"

    for command in ("kill", "start"):
        for node in ("manager1", "worker1"):
            shop.lab.lab(command, node)
    shop.lab.recover_nodes()
    seen = set()

    def is_back() -> bool:
        seen.update(shop.started())
        is_whole = shop.lab.replicas("shop_db") == "1/1" and shop.images() == {"shop:1": 3}
        return len(seen) > 1 and is_whole

    shop.lab.until(is_back, "the tasks after the reboot", timeout=180)
    assert seen == {"web v1 site1 pw1", "worker v1 site1 pw1"}

    (shop.directory / "locked").unlink()
    before = shop.revisions()
    shop.deploy(2, "pw1")
    new = [line for line in shop.started() if line not in seen]
    assert new == ["migrate v2 site2 pw1", *["web v2 site2 pw1"] * 3, "worker v2 site2 pw1"]
    assert shop.revisions() == before + 1

    shop.deploy(3, "pw1")
    shop.started()
    shop.lab.swarmlet("service", "rollback", "--to", "1", "shop_web", timeout=120)
    assert (shop.started(), shop.images()) == (["web v1 site1 pw1"] * 3, {"shop:1": 3})


def test_the_shared_password_is_rotated_both_ways_while_a_canary_is_held(shop: ReleasedStack) -> None:
    def assert_rotated(password: str, said: str) -> None:
        started = [line for line in shop.started() if not line.startswith("worker")]
        assert started == [f"web v3 site3 {password}", *[f"web v1 site1 {password}"] * 2]
        assert "swarmlet service promote shop_web" in said
        assert shop.images() == {"shop:1": 2, "shop:3": 1}

    shop.deploy(1, "pw1")
    shop.deploy(3, "pw1", canary=1)
    shop.started()

    assert_rotated("pw2", shop.lab.swarmlet("secret", "update", "shop_pw", "-", stdin="pw2", timeout=240))

    plan = json.loads(shop.deploy(3, "pw3", "--dry-run", "--force", "--format", "json", canary=1))
    (web,) = (change for change in plan["Changes"] if change["Name"] == "shop_web")
    assert (web["Tasks"]["Replaced"], web["HeldAfter"], "PreStartSteps" in web) == (3, 1, False)
    assert_rotated("pw3", shop.deploy(3, "pw3", "--force", canary=1))

    shop.lab.swarmlet("service", "rollback", "shop_web", timeout=120)
    assert (shop.started(), shop.images()) == (["web v1 site1 pw3"], {"shop:1": 3})
