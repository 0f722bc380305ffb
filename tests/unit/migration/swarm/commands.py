"""Runs the migration commands against a fake Docker swarm."""

import pytest

from tests.unit.cli.provisioning import Server
from tests.unit.migration.swarm.docker import (
    Docker,
    a_docker_node,
    a_docker_service,
    a_docker_swarm,
    a_docker_task,
)

IMPORT = "swarm import ssh://root@10.0.0.3"
MOVE = "node add --leave-docker-swarm root@10.0.0."


@pytest.fixture
def docker(servers, monkeypatch):
    """A fake Docker swarm of three hosts with three services, next to a swarm of one manager."""
    servers.node(9)
    servers.by_address |= {f"10.0.0.{n}": Server(f"host{n}") for n in (1, 2, 3)}
    nodes = [a_docker_node("host1", "worker", disk="ssd"), a_docker_node("host2"), a_docker_node("host3")]
    services = [
        a_docker_service("db", "data"),
        a_docker_service("files", "/srv", replicas=2),
        a_docker_service("web"),
    ]
    places = [("db", "host1", 1), ("files", "host2", 1), ("files", "host3", 2), ("web", "host1", 1)]
    swarm = a_docker_swarm(nodes, services, [a_docker_task(*place) for place in places])
    swarm.secrets.append({"ID": "s", "Spec": {"Name": "key"}})
    return Docker(swarm, monkeypatch, servers.changed)


def succeed(servers, line):
    done = servers.run(line)
    assert done.exit_code == 0, done.output
    return done.output


def claims(servers):
    return {claim.spec.name: claim.spec.hostname for claim in servers.cluster.view.volume_claims}


def refusal(servers, docker, number):
    """Asserts that moving host `number` is refused and changes nothing; returns the output."""
    before = set(docker.members), str(docker.swarm)
    done = servers.run(f"{MOVE}{number}")
    assert done.exit_code == 1 and (docker.members, str(docker.swarm)) == before
    assert not servers.by_address[f"10.0.0.{number}"].is_installed
    return done.output
