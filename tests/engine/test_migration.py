"""`swarm import FILE` reads what a real Docker swarm prints of itself."""

import asyncio
import os
import subprocess
from pathlib import Path

import pytest

from swarmlet.api.networks import PREDEFINED_LABEL
from tests import docker_client
from tests.builders import a_network
from tests.clusters.docker_swarm import fresh_swarm
from tests.clusters.prerequisites import PeerMissing
from tests.unit.cli.cluster import Cluster, served
from tests.unit.control.fakes import make_fixture

pytestmark = [pytest.mark.engine, pytest.mark.root]

# Without replicas: what is exported is the services' specs.
MAKE = """
set -e
docker network create --driver overlay --subnet 10.50.0.0/24 back
echo hello | docker config create motd -
create="docker service create --quiet --detach --no-resolve-image --replicas 0"
$create --name shop --network back --config motd shop:1
$create --name exporter --network host exporter:1
"""
EXPORT = """
networks='{{range .Spec.TaskTemplate.Networks}}{{println .Target}}{{end}}'
{
  docker network inspect $({
    docker network ls --quiet --no-trunc --filter driver=overlay
    docker service inspect --format "$networks" $(docker service ls --quiet)
  } | sort --unique)
  docker config ls --quiet | xargs --no-run-if-empty docker config inspect
  docker service inspect $(docker service ls --quiet)
} >docker.json
"""


async def test_the_export_has_every_network_that_a_service_is_on(tmp_path: Path) -> None:
    try:
        async with fresh_swarm(managers=1) as swarm:
            engine = swarm.hosts[0].machine.engine_url
            environment = {**os.environ, "DOCKER_HOST": engine, "PATH": docker_client.search_path()}
            for script in (MAKE, EXPORT):
                shell = ["sh", "-c", script]
                await asyncio.to_thread(subprocess.run, shell, env=environment, cwd=tmp_path, check=True)
    except PeerMissing as reason:
        pytest.skip(str(reason))
    cluster = Cluster(tmp_path / "s.sock", make_fixture(a_network("host", labels={PREDEFINED_LABEL: "true"})))

    with served(cluster):
        output = cluster.run("swarm", "import", str(tmp_path / "docker.json")).output

    assert sorted(output.splitlines()) == [
        "Created config motd",
        "Created network back",
        "Created service exporter",
        "Created service shop",
    ]
    hosts = cluster.view.networks.by_name("host")
    exporter = cluster.service("exporter").spec.task_template
    assert [each.target for each in exporter.networks] == [hosts.id]
