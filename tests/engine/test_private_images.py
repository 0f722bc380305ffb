"""A stack from a registry with passwords: without the flag, with logins that expire, and followed."""

import base64
import json

import pytest

from swarmlet.lab import example
from tests.e2e.labs import running_lab
from tests.engine.private_registry import PASSWORD, running_registry

pytestmark = [pytest.mark.engine, pytest.mark.slow, pytest.mark.timeout(600)]

STACK = """
services:
  web:
    image: {image}
    command: sleep 9999
    stop_signal: KILL
    networks: [host]
    deploy: {{update_config: {{monitor: 500ms}}}}
networks:
  host: {{external: true}}
"""


def test_a_stack_runs_the_right_private_image_as_logins_and_tags_change(engine_url, tmp_path, monkeypatch):
    monkeypatch.setenv("DOCKER_HOST", engine_url)
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path / "manager"))
    with (
        running_lab("--managers", "1", runtime="docker") as lab,
        running_registry(engine_url, tmp_path) as registry,
    ):
        monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path / "laptop"))
        base, file = example.image(), tmp_path / "compose.yaml"
        file.write_text(STACK.format(image=registry.image))
        deploy = ("stack", "deploy", "-c", str(file), "notes")
        update = ("service", "update", "notes_web")

        def log_in(machine, user):
            auths = {registry.address: {"auth": base64.b64encode(f"{user}:{PASSWORD}".encode()).decode()}}
            (tmp_path / machine).mkdir(exist_ok=True)
            (tmp_path / machine / "config.json").write_text(json.dumps({"auths": auths if user else {}}))

        def service():
            return json.loads(lab.swarmlet("service", "inspect", "notes_web"))[0]

        def image():
            return service()["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]

        def running():
            found = registry.engine.containers(filters={"label": "com.docker.swarm.service.name=notes_web"})
            return [each["Labels"]["which"] for each in found]

        # The first deployment says at once what is missing, and so does the task.
        registry.admit("monday")
        log_in("laptop", "monday")
        registry.push("1", base=base)
        assert "add --with-registry-auth" in lab.swarmlet(*deploy, "--detach", errors=True)
        lab.until(
            lambda: any("--with-registry-auth" in t["Error"] for t in lab.tasks("notes_web", running=False)),
            "a pull that names the flag",
        )
        lab.swarmlet(*deploy, "--with-registry-auth", timeout=120)
        assert running() == ["1"]
        first = image()

        # The service's login is enough, and a wrong one does not replace it.
        log_in("laptop", "")
        registry.push("2", base=base)
        assert "Nothing would change" not in lab.swarmlet(*deploy, "--dry-run")
        log_in("laptop", "nobody")
        assert "the stored one stays" in lab.swarmlet(*deploy, "--with-registry-auth", errors=True)
        assert running() == ["2"]

        # Neither works.
        registry.admit("tuesday")
        registry.push("3", base=base)
        before = service()["Spec"]
        for words in (deploy, (*deploy, "--dry-run"), (*update, "--image", registry.image)):
            output = lab.swarmlet(*words, fails=True)
            assert "would stay on its old image" in output and "--with-registry-auth" in output
        lab.swarmlet(*deploy, "--resolve-image", "changed")
        assert service()["Spec"] == before

        # An older digest stays while the tag is followed, and the login that worked is stored.
        log_in("laptop", "tuesday")
        lab.swarmlet(*update, "--with-registry-auth", "--image", registry.image, "--follow-image", "10s")
        assert running() == ["3"]
        lab.swarmlet(*update, "--image", first)
        tasks = [task["ID"] for task in lab.tasks("notes_web")]
        registry.admit("wednesday")
        log_in("manager", "wednesday")
        checks = {service()["FollowStatus"].get("CheckedAt")}
        lab.until(lambda: checks.add(service()["FollowStatus"].get("CheckedAt")) or len(checks) > 2, "checks")
        assert "a user has replaced this digest" in service()["FollowStatus"]["Message"]
        assert (image(), [task["ID"] for task in lab.tasks("notes_web")]) == (first, tasks)

        # As on a node that lacks the image.
        log_in("manager", "")
        lab.swarmlet("service", "scale", "notes_web=0")
        lab.until(lambda: not running(), "the task's end")
        registry.engine.remove_image(first, force=True)
        lab.swarmlet("service", "scale", "notes_web=1")
        assert running() == ["1"]

        registry.push("4", base=base)
        lab.until(lambda: running() == ["4"], "the next push")
