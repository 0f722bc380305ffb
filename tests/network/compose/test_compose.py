"""A Compose project runs on two hosts with engines as it does under `docker compose up`."""

import random

import pytest

from tests.e2e.labs import running_hosts

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(600)]

PROJECT = """
name: shop
x-quick: &quick {image: "base:1", stop_grace_period: 1s, command: busybox sleep 3600}
services:
  web:
    <<: *quick
    command: /app/run.sh
    user: "100:101"
    environment: {GREETING: "Hello {{.Name}}"}
    env_file: web.env
    links: ["db:database"]
    shm_size: 128m
    tmpfs: /scratch:size=1m,exec
    deploy: {replicas: 2, update_config: {monitor: 500ms}, placement: {max_replicas_per_node: 1}}
    x-swarmlet: {pin_volumes: false}
    volumes:
      - ./app:/app
      - ./app.conf:/etc/app.conf:ro
      - ./not-there:/optional:ro
      - ${MADE}:/made:ro
  db:
    <<: *quick
    container_name: shop-database
    hostname: primary
    deploy: {update_config: {monitor: 500ms}}
    volumes: ["./data:/var/lib/db"]
  seed:
    <<: *quick
    command: sh -c "echo row >>/data/rows"
    volumes: ["./data:/data"]
  cache: {<<: *quick, volumes: ["cache:/cache"]}
  backup: {<<: *quick, volumes: ["cache:/cache:ro", "./data:/data:ro"], depends_on: [cache, db]}
  monitor: {<<: *quick, network_mode: host}
  alone: {<<: *quick, network_mode: none}
volumes: {cache: }
"""


@pytest.fixture(scope="module")
def lab():
    with running_hosts("--managers", "1", "--workers", "1", images=["base:1"]) as lab:
        yield lab


def test_a_project_goes_live_is_changed_rolled_back_and_removed_with_its_data_kept(lab, tmp_path):
    (tmp_path / "app").mkdir()
    big = random.Random(1).randbytes(2_500_000)
    for name, data in {
        "compose.yaml": PROJECT.encode(),
        ".env": f"MADE={lab.directory}/made/by/the/engine\n".encode(),
        "web.env": b'PASSWORD="with quotes" # and a comment\n',
        "app.conf": b"first",
        "app/run.sh": b"#!/bin/sh\necho started; exec busybox sleep 3600\n",
        "app/big": big,
    }.items():
        (tmp_path / name).write_bytes(data)
    (tmp_path / "app/run.sh").chmod(0o750)
    (tmp_path / "app/start").symlink_to("run.sh")

    def compose(*words):
        return lab.swarmlet("compose", "--project-directory", str(tmp_path), *words, timeout=180)

    def inside(service, script):
        return lab.swarmlet("service", "exec", f"shop_{service}", "sh", "-c", script).strip()

    output = compose("up", "--pull", "never")

    assert "Mount of db: ./data at /var/lib/db: pinned volume shop_dir-data, new and empty" in output
    for slot in ("web.1", "web.2"):
        assert inside(slot, "busybox stat -c '%a %u %s' /app/run.sh /app/big").split("\n") == [
            "750 100 48",
            f"{(tmp_path / 'app/big').stat().st_mode & 0o777:o} 100 {len(big)}",
        ]
    assert inside("web.1", "echo $GREETING, $PASSWORD") == "Hello {{.Name}}, with quotes"
    assert inside("web.1", ">/app/new; busybox ls /app /optional /made").split() == [
        *("/app:", "big", "new", "run.sh", "start", "/made:", "/optional:")
    ]
    assert inside("web.1", "busybox df -k /dev/shm /scratch | busybox awk 'NR>1 {print $2}'").split() == [
        *("131072", "1024")
    ]
    for name in ("db", "database", "shop-database", "primary"):
        assert "Address" in inside("web.1", f"busybox nslookup -type=a {name}.").partition("Name:")[2], name
    assert "eth0" not in inside("alone", "busybox ls /sys/class/net")
    assert "docker" in inside("monitor", "busybox ls /sys/class/net")
    assert inside("db", "busybox cat /var/lib/db/rows") == "row"
    assert compose("logs", "--raw", "web", "db").split() == ["started"] * 2
    assert compose("ps", "--format", "{{.Name}}", "web", "seed").split() == [
        *("shop_seed.1", "shop_web.1", "shop_web.2")
    ]
    compose("up", "--pull", "never", "--dry-run", "--exit-code")

    (tmp_path / "app.conf").write_text("second")
    (tmp_path / "app/big").write_text("small")
    (tmp_path / "data").mkdir()
    (tmp_path / "data/rows").write_text("from the laptop")
    compose("up", "--pull", "never")

    assert inside("web.2", "busybox cat /etc/app.conf /app/big") == "secondsmall"
    assert inside("db", "busybox cat /var/lib/db/rows") == "row"

    lab.swarmlet("service", "rollback", "shop_web")
    lab.lab("kill", "worker1")
    lab.recover_nodes()
    lab.until(lambda: lab.replicas("shop_web").startswith("2/2"), "both tasks", timeout=90)

    for slot in ("web.1", "web.2"):
        assert inside(slot, "busybox cat /etc/app.conf; busybox wc -c </app/big") == f"first{len(big)}"

    assert "Keeping volumes shop_cache, shop_dir-app, shop_dir-data" in compose("down")
    lab.until(lambda: not list(lab.directory.glob("**/worker/processes/mounts/*")), "no files left")
    compose("up", "--pull", "never", "db")

    assert inside("db", "busybox cat /var/lib/db/rows") == "row"


DAILY = """
name: daily
x-quick: &quick {image: "base:1", stop_grace_period: 1s, command: busybox sleep 3600}
services:
  db: {<<: *quick, volumes: ["./data:/data", "cache:/cache"]}
  migrate:
    <<: *quick
    command: busybox true
    depends_on: [db]
  web:
    <<: *quick
    volumes: ["./site:/site"]
    depends_on: {migrate: {condition: service_completed_successfully}}
volumes: {cache: }
"""


def test_everyday_compose_commands_keep_a_projects_data(lab, tmp_path):
    (tmp_path / "compose.yaml").write_text(DAILY)
    (tmp_path / "site").mkdir()
    (tmp_path / "site/index").write_text("one")

    def compose(*words):
        return lab.swarmlet("compose", "--project-directory", str(tmp_path), *words, timeout=180)

    def inside(service, script, command="exec"):
        return compose(command, "--interactive=false", service, "sh", "-c", script).strip()

    def data():
        return inside("db", "busybox cat /data/rows"), inside("web", "busybox cat /site/upload /site/index")

    compose("up", "--pull", "never")
    inside("db", "echo row >/data/rows")
    inside("web", "echo upload >/site/upload")

    assert (
        inside("db", "busybox cat /data/rows; busybox touch /data/x && echo written", "run") == "row\nwritten"
    )

    (tmp_path / "site/index").write_text("two")
    compose("up", "--pull", "never")
    assert data() == ("row", "upload\ntwo")
    compose("rollback")
    assert data() == ("row", "upload\none")

    compose("cp", str(tmp_path / "site"), "db:/data/copy")
    compose("cp", "db:/data/copy/index", str(tmp_path / "back"))
    assert (tmp_path / "back").read_text() == "two"

    compose("stop")
    inside("db", "echo more >>/data/rows", "run")
    compose("start")
    assert data() == ("row\nmore", "upload\none")

    assert "Keeping volumes daily_cache, daily_dir-data, daily_dir-site" in compose("down")
    compose("up", "--pull", "never")
    compose("down", "--volumes", "--allow-data-loss")
    lab.until(lambda: "daily_cache" not in lab.swarmlet("volume", "ls"), "the named volume is gone")
    compose("up", "--pull", "never")
    assert data() == ("row\nmore", "upload\ntwo")
