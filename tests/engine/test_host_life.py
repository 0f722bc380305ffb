"""Restarts, prunes, plugins and settings of a real engine, on one host that all tests share."""

import asyncio
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import docker
import pytest

from swarmlet.lab import cluster
from tests import debians, host_files
from tests.e2e.labs import Commands, running_hosts

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(240)]

NODE = "manager1"
IMAGE = "127.0.0.1:15040/team/app:1"
POLITE = (IMAGE, "sh", "-c", 'trap "exit 0" TERM; echo ready; sleep 3600 & wait')
IDLE = (IMAGE, "sleep", "3600")
JOB = ("service", "create", "--no-resolve-image", "--mode", "replicated-job")
SERVERS = Path(__file__).with_name("servers.py")


@pytest.fixture(scope="module")
def host() -> Iterator[Commands]:
    with running_hosts("--managers", "1", images=[IMAGE]) as commands:
        # What a node reports is tested here, not what follows when it is Down.
        commands.swarmlet("swarm", "update", "--dispatcher-heartbeat", "30s", "--task-history-limit", "100")
        yield commands


@pytest.fixture
def lab(host: Commands) -> Iterator[Commands]:
    yield host
    if services := host.swarmlet("service", "ls", "-q").split():
        host.swarmlet("service", "rm", *services)


def engine(lab: Commands) -> closing[docker.APIClient]:
    return closing(docker.APIClient(f"unix://{lab.directory / NODE / 'docker.sock'}", version="auto"))


def running(lab: Commands, service: str) -> set[str]:
    with engine(lab) as client:
        found = client.containers(filters={"label": f"com.docker.swarm.service.name={service}"})
    return {each["Id"] for each in found}


def until_ready(lab: Commands, service: str, *, instead_of: set[str] = frozenset()) -> set[str]:
    """The service's containers, once they handle signals."""

    def ready() -> set[str]:
        with engine(lab) as client:
            return {each for each in running(lab, service) - instead_of if b"ready" in client.logs(each)}

    found = lab.until(ready, f"{service} runs")
    lab.until(
        lambda: any(task["CurrentState"].startswith("Running") for task in lab.tasks(service, running=False)),
        f"{service} is known to run",
    )
    return found


def stop(lab: Commands, pid: str) -> None:
    """As a service manager would. `pid` is a shell's expression."""
    lab.lab(
        "exec", NODE, "--", "sh", "-c", f"p={pid}; kill $p; while kill -0 $p 2>/dev/null; do sleep 0.1; done"
    )


def stop_engine(lab: Commands) -> None:
    stop(lab, "$(cat /run/docker.pid)")


def stop_daemon(lab: Commands) -> None:
    asyncio.run(cluster.Lab.load(lab.directory).stop_daemon(NODE))


@contextmanager
def serving(lab: Commands, server: str) -> Iterator[None]:
    command, environment = cluster.Lab.load(lab.directory).command_on(
        NODE, [debians.python(), host_files.visible(SERVERS), server]
    )
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"up\n"
        yield


def test_tasks_ended_by_the_engine_or_host_restart_without_using_up_restart_attempts(lab: Commands) -> None:
    policy = ("--detach", "--restart-condition", "on-failure", "--restart-max-attempts", "1")
    policy += ("--restart-delay", "1s")
    lab.create("web", *policy, "--stop-grace-period", "20s", *POLITE)
    lab.swarmlet(*JOB, "--name", "job", *policy, "--stop-grace-period", "20s", *POLITE)
    containers = {name: until_ready(lab, name) for name in ("web", "job")}

    def come_back(reason: str) -> None:
        lab.lab("start", NODE)
        for name, before in containers.items():
            containers[name] = until_ready(lab, name, instead_of=before)
            assert reason in lab.errors(name)

    stop_engine(lab)
    come_back("its engine")
    stop_daemon(lab)
    stop_engine(lab)
    lab.lab("kill", NODE)
    come_back("task: stopped when its node was shut down")
    lab.lab("kill", NODE)
    come_back("task: ended when its node lost power or crashed")


def test_a_job_that_ends_while_the_daemon_is_down_is_complete(lab: Commands) -> None:
    script = 'trap "exit 0" HUP; echo ready; sleep 3600 & wait'
    lab.swarmlet(*JOB, "--name", "once", "--detach", IMAGE, "sh", "-c", script)
    (container,) = until_ready(lab, "once")

    stop_daemon(lab)
    with engine(lab) as client:
        client.kill(container, "SIGHUP")
        client.wait(container)
    lab.lab("start", NODE)

    def states() -> list[tuple[str, str]]:
        return [(task["CurrentState"].split()[0], task["Error"]) for task in lab.tasks("once", running=False)]

    lab.until(lambda: states() != [("Running", "")], "the job has ended")
    assert states() == [("Complete", "")]


def test_a_task_reports_an_oom_kill_or_its_health_check_output(lab: Commands) -> None:
    once = ("--detach", "--restart-condition", "none")
    glutton = (IMAGE, "busybox", "awk", 'BEGIN {s = "x"; while (1) s = s s}')
    lab.create("fat", *once, "--limit-memory", "16m", "--memory-swap", "0", *glutton)
    check = ("--health-interval", "200ms", "--health-cmd", r"printf 'no route\n\033to database'; exit 1")
    lab.create("sick", *once, *check, *IDLE)

    # With or without "probably": the engine does not always notice.
    assert "because it ran out of memory" in lab.until(lambda: lab.errors("fat"), "an error")
    assert "task: unhealthy: no route to database" in lab.until(lambda: lab.errors("sick"), "an error")


def test_status_reports_a_killed_child_of_a_task_that_keeps_running(lab: Commands) -> None:
    script = """busybox awk 'BEGIN {s = "x"; while (1) s = s s}'; exec sleep 600"""
    flags = ("--limit-memory", "16m", "--memory-swap", "0", "--stop-grace-period", "1ms")
    lab.create("parent", *flags, IMAGE, "sh", "-c", script)

    lab.until(lambda: b"parent has run out of memory" in lab.binary("status").stdout, "the problem")

    assert not lab.errors("parent")


def test_logs_stay_readable_after_a_prune_and_scaling_to_zero_waits_for_tasks_to_stop(lab: Commands) -> None:
    script = 'trap "sleep 3; exit 0" TERM; echo ready; sleep 3600 & wait'
    lab.create("slow", "--stop-grace-period", "30s", IMAGE, "sh", "-c", script)
    lab.swarmlet("service", "update", "--force", "slow")
    (container,) = until_ready(lab, "slow")
    with engine(lab) as client:
        assert client.prune_containers()["ContainersDeleted"]

    assert lab.swarmlet("service", "logs", "--raw", "slow", errors=True) == "ready\n"

    assert "all tasks have stopped" in lab.swarmlet("service", "scale", "slow=0")

    with engine(lab) as client, suppress(docker.errors.NotFound):
        assert not client.inspect_container(container)["State"]["Running"]


def test_a_registry_that_hangs_does_not_hold_up_a_task_whose_image_is_there(lab: Commands) -> None:
    lab.create("app", *POLITE)
    (crashed,) = until_ready(lab, "app")

    with serving(lab, "registry"), engine(lab) as client:
        client.kill(crashed)

        until_ready(lab, "app", instead_of={crashed})


def test_tasks_use_a_network_of_a_plugin(lab: Commands) -> None:
    assert "not found on any node" in lab.swarmlet("network", "create", "-d", "veths", "own", fails=True)
    with serving(lab, "plugin"), engine(lab) as client:
        # The engine lists a plugin of this older kind while it has a network of it.
        client.create_network("first", driver="veths")
        stop_daemon(lab)
        lab.lab("start", NODE)
        lab.until(lambda: "veths" in lab.swarmlet("node", "inspect", NODE), "the node has the plugin")

        lab.swarmlet("network", "create", "-d", "veths", "own")
        lab.create("plugged", "--network", "own", *IDLE)

        network = client.inspect_network("own")
        assert (network["Driver"], set(network["Containers"])) == ("veths", running(lab, "plugged"))
        lab.swarmlet("service", "rm", "plugged")
        lab.until(lambda: not client.networks(names=["own"]), "the network is gone with its task")


def test_tasks_on_an_overlay_use_the_engines_name_servers(lab: Commands) -> None:
    host_files.configure_engine(cluster.Lab.load(lab.directory), NODE, {"dns": ["127.0.0.53"]})
    stop_daemon(lab)
    lab.lab("start", NODE)
    lab.swarmlet("network", "create", "front")
    lab.create("asker", "--network", "front", *IDLE)

    with serving(lab, "dns"):
        found = lab.swarmlet("service", "exec", "asker", "busybox", "nslookup", "-type=a", "intranet.test.")

    assert "192.0.2.7" in found
