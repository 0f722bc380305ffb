"""Updates that a leader of the last release, which stores no rollouts, has begun or has to await."""

import pytest

from tests.released import sources

GOOD, BAD = "sleep 3600", "sh -c 'sleep 1; exit 3'"
CREATE = (
    "service",
    "create",
    "-d",
    "--name=web",
    "--replicas=3",
    "--no-resolve-image",
    "--stop-signal=SIGKILL",
)
STACK = "services: {web: {image: none, command: sleep 3600}}"


@pytest.fixture
def released(daemons, tmp_path, monkeypatch):
    # Python looks into the current folder first.
    monkeypatch.chdir(daemons.directory)
    sources.extract(sources.LAST_RELEASE, tmp_path / "released", "swarmlet")
    return tmp_path / "released"


@pytest.fixture
def old_leader(daemons, released):
    node = daemons.ready("manager1", build=released)
    node.swarmlet("swarm", "init")
    node.swarmlet(*CREATE, "--update-monitor=2s", "--rollback-monitor=1s", "none", *GOOD.split())
    node.until(lambda: "3/3" in node.swarmlet("service", "ls"), "three replicas")
    return node


def state(node):
    return node.swarmlet("service", "inspect", "-f", "{{.UpdateStatus}}", "web")


def running_commands(node):
    ids = node.swarmlet("service", "ps", "-q", "-f", "desired-state=running", "web").split()
    return node.swarmlet("inspect", "-f", "{{.Spec.ContainerSpec.Args}}", *ids).splitlines()


def restarted(daemons, build=None):
    daemons.stop("manager1")
    return daemons.ready("manager1", build=build)


def test_a_change_under_the_old_leader_is_made_but_does_not_pass_for_a_success(daemons, old_leader, tmp_path):
    (tmp_path / "stack.yaml").write_text(STACK)

    scaled = old_leader.swarmlet("service", "scale", "web=2", fails=True)
    deployed = old_leader.swarmlet(
        "stack", "deploy", "--rollback-on-failure", "-c", str(tmp_path / "stack.yaml"), "shop", fails=True
    )

    assert 'Run "swarmlet node upgrade"' in scaled and "The change continues" in scaled
    assert "nothing was changed" in deployed
    assert old_leader.swarmlet("service", "ls", "--format", "{{.Name}} {{.Replicas}}").endswith("/2\n")
    assert "shop" not in old_leader.swarmlet("network", "ls")


def test_an_update_that_the_old_leader_began_succeeds_and_so_does_its_rollback(daemons, old_leader):
    old_leader.swarmlet("service", "update", "-d", "--update-delay=3s", "--args=sleep 3601", "web")
    old_leader.until(lambda: "[sleep 3601]" in running_commands(old_leader), "the first new task")

    node = restarted(daemons)

    node.swarmlet("service", "wait", "web")
    assert running_commands(node) == ["[sleep 3601]"] * 3
    node.swarmlet("service", "rollback", "web")
    assert running_commands(node) == ["[sleep 3600]"] * 3


def test_a_pause_by_the_old_leader_is_kept_when_leadership_has_passed_both_ways(
    daemons, old_leader, released
):
    node = restarted(daemons)
    node.swarmlet("service", "wait", "web")
    node = restarted(daemons, released)
    node.swarmlet("service", "update", "-d", f"--args={BAD}", "web")
    node.until(lambda: "paused" in state(node), "the pause")

    node = restarted(daemons)

    assert "The update is paused" in node.swarmlet("service", "wait", "web", fails=True)
    node.swarmlet("service", "rollback", "web")
    assert running_commands(node) == ["[sleep 3600]"] * 3
