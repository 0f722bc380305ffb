"""A push to a real registry, whose notification calls a service's hook."""

import asyncio
import base64
import json
import time
import urllib.request
from datetime import datetime

import pytest

from swarmlet.lab import example
from swarmlet.lab.loadgen import LoadGenerator, fetch
from tests.e2e.labs import running_lab
from tests.engine.private_registry import PASSWORD, USER, running_registry
from tests.freeport import free_port

pytestmark = [pytest.mark.engine, pytest.mark.timeout(300)]

FLAGS = """
    --name web --replicas 2 --follow-image 24h --with-registry-auth
    --health-interval 1s --health-retries 30 --update-failure-action rollback
    --update-order start-first --update-monitor 1s --rollback-order start-first --rollback-monitor 1s
"""
HEALTH = "--health-cmd=wget -q -O /dev/null http://127.0.0.1:8000/"


def serving(text):
    script = f"echo {text} > /tmp/index.html; trap 'exit 0' TERM; httpd -f -p 8000 -h /tmp & wait"
    return f"CMD {json.dumps(['sh', '-c', script])}"


@pytest.mark.slow
async def test_a_push_is_rolled_out_and_a_broken_one_is_rolled_back(
    engine_url, tmp_path, monkeypatch, record_property
):
    monkeypatch.setenv("DOCKER_HOST", engine_url)
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path / "client"))
    address, port = f"127.0.0.1:{free_port()}", free_port()
    with running_lab("--managers", "1", runtime="docker") as lab:
        # Only the client has a login: the leader must use the service's.
        monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
        auth = base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()
        (tmp_path / "config.json").write_text(json.dumps({"auths": {address: {"auth": auth}}}))
        base = example.image()

        def service():
            return json.loads(lab.swarmlet("service", "inspect", "web"))[0]

        def push(registry, change, state):
            began = time.time()
            registry.push(change=change, base=base)
            pushed = time.time()

            def ended():
                status = service().get("UpdateStatus", {})
                started = datetime.fromisoformat(status.get("StartedAt", "2000-01-01")).timestamp()
                return status.get("State") == state and started > began and started

            record_property(f"seconds until {state} began", lab.until(ended, state, timeout=120) - pushed)

        with running_registry(engine_url, tmp_path, address) as registry:
            registry.push(change=serving("one"), base=base)
            lab.swarmlet(
                "service", "create", *FLAGS.split(), HEALTH, f"--publish={port}:8000", registry.image
            )
            lab.until(lambda: service()["FollowStatus"]["Message"] == "up to date", "the first check")
        hook = lab.swarmlet("service", "hook", "create", "web").split()[0]
        url = f"http://{lab.status()['manager1']['address']}:{port}/"

        with running_registry(engine_url, tmp_path, address, notify=hook) as registry:
            async with LoadGenerator([url], rate=40) as load:
                await asyncio.to_thread(push, registry, serving("two"), "completed")
                await asyncio.to_thread(push, registry, 'CMD ["sh", "-c", "exit 3"]', "rollback_completed")
            assert load.outcome.failed == 0, load.outcome.reasons()
            assert load.outcome.total > 0
            assert [*(await fetch(url)).bodies] == ["two"]

            before = service()
            (await asyncio.to_thread(urllib.request.urlopen, hook, b"", 30)).close()
            lab.until(lambda: service()["FollowStatus"] != before["FollowStatus"], "another check")
            assert service()["Version"] == before["Version"]
            assert "was rolled back" in lab.swarmlet("service", "inspect", "--pretty", "web")

        (listed,) = lab.rows("service", "hook", "ls", "web")
        lab.swarmlet("service", "hook", "rm", listed["ID"])
        assert lab.swarmlet("service", "hook", "ls", "--quiet") == ""
        lab.swarmlet("service", "update", "--detach", "--follow-image", "0", "web")
        assert "FollowStatus" not in service()
