"""Docker's own client creates, joins and leaves a swarm of real daemons."""

import shutil
import subprocess

import pytest

from tests import docker_client

pytestmark = pytest.mark.skipif(not shutil.which(docker_client.program()), reason="needs Docker's client")


def test_the_join_command_that_docker_swarm_init_prints_adds_a_node(daemons):
    def docker(name, *words):
        host = f"unix://{daemons.nodes[name].docker_socket}"
        return subprocess.check_output([docker_client.program(), "-H", host, *words], text=True)

    def addresses(name):
        address = daemons.nodes[name].cluster_address
        return f"--listen-addr={address}", f"--advertise-addr={address}"

    first = daemons.ready("manager1")
    daemons.ready("manager2")

    output = docker("manager1", "swarm", "init", *addresses("manager1"))
    _, *join = next(line for line in output.splitlines() if "--token" in line).split()
    docker("manager2", *join, *addresses("manager2"))

    first.until(lambda: first.swarmlet("node", "ls").count("Ready") == 2, "two Ready nodes")
    assert "left the swarm" in docker("manager2", "swarm", "leave")
