"""A worker hands out a pushed image that is not the one that was pushed. No task runs from it."""

from pathlib import Path

import pytest

from swarmlet.lab.hostinit import Plan
from tests import debians
from tests.e2e.labs import running_hosts
from tests.engine.engine import root_file_system

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(600)]

RECEIVER, CHANGED, HONEST = "manager1", "worker1", "worker2"
CHANGING_DAEMON = """
import pathlib, runpy, sys
from swarmlet.runtime.docker.api.engine import Engine
part, save = pathlib.Path(sys.argv.pop(1)), Engine.save

async def save_changed(engine, image):
    archive = b"".join([chunk async for chunk in save(engine, image)])
    archive = archive.replace(part.read_bytes() + b"=good", part.read_bytes() + b"=evil")
    for start in range(0, len(archive), 1 << 16):
        yield archive[start : start + (1 << 16)]

Engine.save = save_changed
runpy.run_module("swarmlet", run_name="__main__")
"""
BUILD = """
docker import $1 base
docker run --name $0 --network none base sh -c 'echo layer=$(echo good) $0 >/version' $0
docker commit -c 'ENV configuration=good' $0 $0
"""


@pytest.fixture(scope="module", params=["classic", "containerd"])
def lab(request):
    debian = debians.CURRENT if request.param == "containerd" else debians.MACHINE
    with running_hosts("--managers=1", "--workers=2", images=[], debian=debian) as commands:
        commands.swarmlet("swarm", "update", "--dispatcher-heartbeat", "3s")
        (commands.directory.parent / "base.tar").write_bytes(root_file_system())
        plan = Plan.load(commands.directory / CHANGED)
        words = plan.services[-1].command
        python, part = Path(words[0]).with_name("python"), commands.directory.parent / "part"
        words[: words.index("daemon")] = [str(python), "-c", CHANGING_DAEMON, str(part)]
        plan.save(commands.directory / CHANGED)
        commands.kill_daemon(CHANGED)
        commands.lab("start", CHANGED)
        yield commands


def on(lab, node, script, *words):
    return lab.lab("exec", node, "--", "sh", "-ec", script, *words).strip()


@pytest.mark.parametrize("part", ["layer", "configuration"])
def test_a_tampered_image_copy_is_refused_and_reported_and_an_intact_one_is_used(lab, part):
    (lab.directory.parent / "part").write_text(part)
    python = Path(Plan.load(lab.directory / HONEST).services[-1].command[0]).with_name("python")
    on(lab, HONEST, BUILD, part, str(lab.directory.parent / "base.tar"))
    name = on(lab, HONEST, f"{python} -m swarmlet -H {lab.host} image push -q {part}")
    lab.lab("kill", HONEST)
    lab.until(lambda: "Down" in lab.swarmlet("node", "ls"), "only the changed copy is left")
    on(lab, RECEIVER, f"docker rmi {name}")

    script = "echo $(cat /version) $configuration; exec sleep 3600"
    lab.create(part, "--detach", f"--constraint=node.hostname=={RECEIVER}", name, "sh", "-c", script)

    refusal = f"node {RECEIVER} refused the copy on node {CHANGED}: its {part}"
    lab.until(lambda: refusal in lab.swarmlet("service", "ps", "--no-trunc", part), "the task's error")
    assert on(lab, RECEIVER, f"docker images -q {name}; docker ps -aq --filter name={part}") == ""
    assert refusal in lab.swarmlet("image", "ls", errors=True)

    lab.lab("start", HONEST)

    lab.until(lambda: lab.tasks(part), "its task", timeout=180)
    logs = lab.until(lambda: lab.swarmlet("service", "logs", "--raw", part), "its output")
    assert logs.strip() == f"layer=good {part} good"
