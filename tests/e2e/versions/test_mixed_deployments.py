"""Deployments between this version and the last release."""

import pytest

from swarmlet.api.features import FEATURE_LEVEL, OLDEST_PEER_LEVEL
from tests.released import sources

STACK = "services: {web: {image: none, command: sleep 3600, environment: {V: '%s'}, stop_signal: SIGKILL}}"
ORDERED = """
x-all: &all {image: none, stop_signal: SIGKILL}
services:
  db:
    <<: *all
    command: sleep 3600
    healthcheck: {test: "test -f DIR/ready", interval: 200ms, start_period: 5m, start_interval: 200ms}
    deploy: {restart_policy: {delay: 0s}, placement: {constraints: [node.role==worker]}}
  web:
    <<: *all
    command: sh -c "ls DIR/ready >>DIR/starts 2>&1; exec sleep 3600"
    depends_on: {db: {condition: service_healthy}}
    deploy: {mode: global, restart_policy: {delay: 0s}}
"""


@pytest.fixture
def released(tmp_path):
    sources.extract(sources.LAST_RELEASE, tmp_path / "released", "swarmlet")
    return tmp_path / "released"


def deploy_file(node, text, source=sources.ROOT):
    """Deploys with the client in `source`."""
    sources.run_client(source, node.host, "stack", "deploy", "-d", "-c", "-", "shop", stdin=text)


def deploy(node, release, source=sources.ROOT):
    """Returns the variables that the service then has."""
    deploy_file(node, STACK % release, source)
    return node.swarmlet("service", "inspect", "-f", "{{.Spec.TaskTemplate.ContainerSpec.Env}}", "shop_web")


@pytest.mark.parametrize(("is_leader_old", "level"), [(True, OLDEST_PEER_LEVEL), (False, FEATURE_LEVEL)])
def test_old_and_new_clients_can_deploy_alternately(daemons, released, monkeypatch, is_leader_old, level):
    # Python looks into the current folder first.
    monkeypatch.chdir(daemons.directory)
    node = daemons.ready("manager1", build=released if is_leader_old else None)
    node.swarmlet("swarm", "init")
    assert f"Feature Level: {level}" in node.swarmlet("system", "info")

    found = [deploy(node, 1), deploy(node, 2, released), deploy(node, 3)]

    assert found == ["[V=1]\n", "[V=2]\n", "[V=3]\n"]
    node.swarmlet("stack", "rm", "shop")
    assert "All is well" in node.swarmlet("status")


def test_a_stack_of_the_last_release_boots_in_order_under_a_new_leader(daemons, released, monkeypatch):
    """The worker keeps the last release."""
    monkeypatch.chdir(daemons.directory)
    stack = ORDERED.replace("DIR", str(daemons.directory))
    ready, starts = daemons.directory / "ready", daemons.directory / "starts"
    manager, worker = (daemons.ready(name, build=released) for name in ("manager1", "manager2"))
    manager.swarmlet("swarm", "init")
    invitation = manager.swarmlet("swarm", "join-token", "worker").split()
    worker.swarmlet("swarm", "join", *invitation[invitation.index("--token") :][:3])
    ready.touch()
    deploy_file(manager, stack, released)
    manager.until(lambda: starts.exists() and len(starts.read_text().splitlines()) == 2, "both tasks")

    daemons.lose_power()
    ready.unlink()
    manager = daemons.ready("manager1")
    daemons.ready("manager2", build=released)
    manager.until(
        lambda: manager.swarmlet("service", "ps", "shop_web").count("waits for service shop_db") == 2,
        "two tasks that wait",
    )
    ready.touch()
    manager.until(lambda: len(starts.read_text().splitlines()) == 4, "both tasks again")

    assert starts.read_text().splitlines() == [str(ready)] * 4
    versions = ("service", "inspect", "-f", "{{.Spec}} {{.PreviousSpec}}", "shop_db", "shop_web")
    before = manager.swarmlet(*versions), manager.swarmlet("stack", "ps", "-q", "shop")
    deploy_file(manager, stack)
    assert (manager.swarmlet(*versions), manager.swarmlet("stack", "ps", "-q", "shop")) == before
