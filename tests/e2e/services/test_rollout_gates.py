"""Canaries, pre_start and one-off tasks, as users meet them: with real daemons whose tasks are processes."""

import json
import os
from pathlib import Path

import psutil
import pytest

from tests.docker_recorder import DOCKER
from tests.e2e.clients.docker_cli import Docker
from tests.e2e.labs import SLEEPER, Commands
from tests.e2e.rollouts import UPDATE, images, started, typed

STACK = """
services:
  app:
    image: app:{version}
    command: [sleep, "3600"]
    environment: {{WHO: service}}
    stop_grace_period: 1s
    deploy: {{replicas: 2, update_config: {{monitor: 500ms}}}}
    pre_start:
      - command: [sh, -c, "echo first $$WHO >>{directory}/runs"]
      - command: [sh, -c, "echo second $$WHO >>{directory}/runs; echo table is full; test -e {directory}/ok"]
        environment: {{WHO: step}}
    x-swarmlet: {{update_canary: 1, pre_start_timeout: 1m}}
"""
DEPENDENTS = """
x-app: &app
  image: app:{version}
  command:
    - sh
    - -c
    - echo $$SWARMLET_SERVICE_NAME {version} $$(cat $$SWARMLET_CONFIGS_DIR/cf) >>{log}; exec sleep 3600
  configs: [cf]
  healthcheck: {{test: "true", interval: 200ms}}
  deploy: {{update_config: {{monitor: 100ms, failure_action: rollback}}}}
services:
  web:
    <<: *app
    pre_start:
      - command: sh -c 'echo migrated {version} $$(cat $$SWARMLET_CONFIGS_DIR/cf) >>{log}; test ! -e {locked}'
  careful: {{<<: *app, depends_on: {{web: {{condition: service_healthy}}}}}}
  worker: {{<<: *app, depends_on: [web]}}
configs: {{cf: {{content: config-{version}}}}}
"""


def test_a_canary_is_held_shown_and_promoted(healthy_lab: Commands) -> None:
    healthy_lab.create("held", "--update-canary", "1", "app:1", "sleep", "3600", replicas=3)
    assert "no update that waits" in healthy_lab.swarmlet("service", "promote", "held", fails=True)

    said = healthy_lab.swarmlet(*UPDATE, "--image", "app:2", "held")

    assert "1 of 3 tasks on the new revision: go on with `swarmlet service promote held`" in said
    assert healthy_lab.replicas("held") == "3/3 (canary held)"
    assert [t["Image"] for t in healthy_lab.tasks("held") if t["CurrentState"].endswith("(canary)")] == [
        "app:2"
    ]
    assert "State:\t\theld" in healthy_lab.swarmlet("service", "inspect", "--pretty", "held")
    assert "1 of 4 tasks" in healthy_lab.swarmlet("service", "scale", "held=4")
    assert images(healthy_lab, "held") == {"app:1": 3, "app:2": 1}
    assert "2 of 4 tasks" in healthy_lab.swarmlet(*UPDATE, "--update-canary", "2", "held")
    assert "converged" in healthy_lab.swarmlet("service", "promote", "held")
    assert images(healthy_lab, "held") == {"app:2": 4}


@pytest.mark.skipif(not DOCKER, reason="needs the docker command line")
def test_dockers_client_returns_at_a_canary_hold_and_keeps_the_rollout_settings(
    healthy_lab: Commands, tmp_path: Path
) -> None:
    gates = (
        "--update-canary",
        "1",
        "--update-canary-wait",
        "1h",
        "--pre-start",
        "sh -c 'echo no; exit $CODE'",
    )
    healthy_lab.create("gated", *gates, "--pre-start-timeout", "90s", "-e", "CODE=0", *SLEEPER, replicas=2)
    docker = Docker(healthy_lab, tmp_path)

    failed = docker("service", "update", "--env-add", "CODE=3", "gated", fails=True)
    held = docker("service", "update", "--env-add", "CODE=00", "gated", fails=True)

    assert "pre_start failed: task: non-zero exit (3)\nno" in failed
    assert "swarmlet service promote gated" in held
    assert "pre_start" not in docker("service", "ps", "--no-trunc", "gated").replace("gated", "")
    (spec,) = (each["Spec"] for each in json.loads(healthy_lab.swarmlet("service", "inspect", "gated")))
    assert spec["Canary"] == {"Tasks": 1, "Wait": 3600 * 10**9}
    assert spec["PreStart"]["Timeout"] == 90 * 10**9
    docker("service", "rollback", "--detach", "gated")
    healthy_lab.until(lambda: healthy_lab.replicas("gated") == "2/2", "the rollback")


def test_a_stack_says_why_pre_start_failed_and_deploying_again_tries_again(
    healthy_lab: Commands, tmp_path: Path
) -> None:
    def deploy(version: int, *flags: str, fails: bool = False) -> str:
        (tmp_path / "stack.yml").write_text(STACK.format(version=version, directory=tmp_path))
        words = ("stack", "deploy", "--resolve-image=never", "-c", str(tmp_path / "stack.yml"))
        return healthy_lab.swarmlet(*words, *flags, "shop", fails=fails)

    try:
        said = deploy(1, fails=True)
        assert "shop_app: pre_start step 2 of 2 failed: task: non-zero exit (1)" in said
        assert "| table is full\nNo task was started" in said
        assert healthy_lab.replicas("shop_app") == "0/2 (pre_start failed)"
        assert "Tasks: 2 created; pre_start runs first\n" in deploy(1, "--dry-run")
        assert "table is full" in healthy_lab.swarmlet("service", "logs", "shop_app.pre_start")
        (tmp_path / "ok").touch()
        deploy(1)
        deploy(1)
        assert (tmp_path / "runs").read_text() == "first service\nsecond step\nsecond step\n"

        (tmp_path / "ok").unlink()
        assert "2 replaced; pre_start runs first; the update is held after 1" in deploy(2, "--dry-run")
        assert "The old tasks stay" in deploy(2, fails=True)
        assert "still paused" in healthy_lab.swarmlet("service", "scale", "shop_app=3")
        assert images(healthy_lab, "shop_app") == {"app:1": 3}
        (tmp_path / "ok").touch()
        assert "swarmlet service promote shop_app" in deploy(2)
        assert images(healthy_lab, "shop_app") == {"app:1": 1, "app:2": 1}
    finally:
        healthy_lab.swarmlet("stack", "rm", "shop")


def test_services_that_depend_on_a_failed_step_keep_their_image_and_config(
    healthy_lab: Commands, tmp_path: Path
) -> None:
    def deploy(version: int, *, fails: bool = False) -> tuple[str, list[str]]:
        text = DEPENDENTS.format(version=version, log=tmp_path / "log", locked=tmp_path / "locked")
        (tmp_path / "log").write_text("")
        said = healthy_lab.swarmlet(
            "stack", "deploy", "--resolve-image=never", "-c", "-", "site", stdin=text, fails=fails
        )
        return said, (tmp_path / "log").read_text().splitlines()

    def started_in(version: int, lines: list[str]) -> bool:
        first, second, *others = (line.removesuffix(f" {version} config-{version}") for line in lines)
        return (first, second, sorted(others)) == ("migrated", "site_web", ["site_careful", "site_worker"])

    try:
        assert started_in(1, deploy(1)[1])

        (tmp_path / "locked").touch()
        said, lines = deploy(2, fails=True)
        assert lines == ["migrated 2 config-2"]
        assert "service site_worker was not deployed, because it depends on site_web" in said
        assert [images(healthy_lab, f"site_{name}") for name in ("web", "careful", "worker")] == [
            {"app:1": 1}
        ] * 3

        (tmp_path / "locked").unlink()
        assert started_in(2, deploy(2)[1])
    finally:
        healthy_lab.swarmlet("stack", "rm", "site")


def test_a_one_off_task_has_streams_a_terminal_and_an_exit_code(healthy_lab: Commands) -> None:
    healthy_lab.swarmlet("secret", "create", "run-key", "-", stdin="sesame")
    healthy_lab.create(
        "idle", "-e", "A=service", "-e", "B=service", "--secret", "run-key", *SLEEPER, replicas=0
    )
    script = "printf $A,$B,; cat $SWARMLET_SECRETS_DIR/run-key; echo trouble >&2; cat; exit 42"
    data = os.urandom(1 << 20)

    with started(healthy_lab, "-i", "-e", "B=own", "idle", "--", "sh", "-c", script) as process:
        assert process.communicate(data, timeout=60) == (b"service,own,sesame" + data, b"trouble\n")
        assert process.returncode == 42
    with started(healthy_lab, "idle", "no-such-program") as process:
        assert b"executable file not found" in process.communicate(timeout=60)[1]
        assert process.returncode == 127
    interrupted = "trap 'exit 7' INT; test -t 0 && echo ready >/dev/tty; while :; do sleep 0.1; done"
    assert typed(healthy_lab, "idle", "sh", "-c", interrupted, keys=b"\x03")[1] == 7

    recorded = healthy_lab.swarmlet(
        "system", "events", "--since", "1h", "--until", "0s", "--filter", "event=run"
    )
    assert "program=no-such-program" in recorded and "author=user:" in recorded

    healthy_lab.until(lambda: not healthy_lab.tasks("idle", running=False), "no task is left")
    healthy_lab.swarmlet("service", "rm", "idle")
    healthy_lab.swarmlet("secret", "rm", "run-key")


@pytest.mark.parametrize("victim", ["client", "leader"])
def test_a_one_off_task_is_removed_when_its_client_or_the_leader_dies(lab: Commands, victim: str) -> None:
    lab.create("busy", replicas=1)
    leader = lab.leader()
    follower = next(each for each in lab.status() if each != leader)
    command = ("--node", follower, "busy", "sh", "-c", "trap '' TERM; echo $$; while :; do sleep 1; done")

    with started(lab, *command, node=follower) as process:
        assert process.stdout is not None
        program = psutil.Process(int(process.stdout.readline()))
        assert lab.replicas("busy") == "1/1"
        assert {task["Name"] for task in lab.tasks("busy", running=False)} == {"busy.1", "busy.run"}
        if victim == "client":
            process.kill()
        else:
            lab.lab("kill", leader)
            lab.use_live_manager()
        assert process.wait(60) != 0

    lab.until(lambda: not program.is_running(), "the command has ended")
    lab.until(
        lambda: "busy.run" not in {t["Name"] for t in lab.tasks("busy", running=False)}, "its task is gone"
    )
