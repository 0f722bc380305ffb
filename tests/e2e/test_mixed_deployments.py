"""Deployments between this version and 0.6, which keeps no records of work."""

import os
import subprocess
import sys

import pytest

from tests.released import sources

STACK = "services: {web: {image: none, command: sleep 3600, environment: {V: '%s'}, stop_signal: SIGKILL}}"


@pytest.fixture
def released(tmp_path):
    sources.extract("c7be2a5a", tmp_path / "released", "swarmlet")
    return tmp_path / "released"


def deploy(node, release, source=sources.ROOT):
    """Deploys with the client in `source`, and returns the variables that the service then has."""
    words = [sys.executable, "-m", "swarmlet", "-H", node.host, "stack", "deploy", "-d", "-c", "-", "shop"]
    environment = {**os.environ, "PYTHONPATH": str(source)}
    subprocess.run(words, input=STACK % release, text=True, env=environment, cwd=source, check=True)
    return node.swarmlet("service", "inspect", "-f", "{{.Spec.TaskTemplate.ContainerSpec.Env}}", "shop_web")


@pytest.mark.parametrize(("is_leader_old", "level"), [(True, 7), (False, 8)])
def test_clients_of_both_versions_deploy_in_turn(daemons, released, monkeypatch, is_leader_old, level):
    # Python looks into the current folder first.
    monkeypatch.chdir(daemons.directory)
    node = daemons.ready("manager1", build=released if is_leader_old else None)
    node.swarmlet("swarm", "init")
    assert f"Feature Level: {level}" in node.swarmlet("system", "info")

    found = [deploy(node, 1), deploy(node, 2, released), deploy(node, 3)]

    assert found == ["[V=1]\n", "[V=2]\n", "[V=3]\n"]
    node.swarmlet("stack", "rm", "shop")
    assert "All is well" in node.swarmlet("status")
