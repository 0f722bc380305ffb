"""An import publishes no port over IPv6 that Docker did not, and takes IPv6 from none that had it."""

import pytest

from swarmlet.migration.swarm.source import DAEMON_FILE
from tests.unit.migration.swarm.commands import IMPORT, docker, succeed

__all__ = ["docker"]


def publish(docker, *, mode="ingress", engine="28.5.2"):
    docker.swarm.services[-1]["Spec"]["EndpointSpec"] = {
        "Ports": [{"Protocol": "tcp", "PublishedPort": 8080, "TargetPort": 80, "PublishMode": mode}]
    }
    for node in docker.swarm.nodes:
        node["Description"]["Engine"] = {"EngineVersion": engine}


def ipv6_settings(servers):
    """Returns the swarm's setting, and the address of the imported port."""
    (port,) = servers.cluster.service("web").spec.endpoint_spec.ports
    return servers.cluster.view.cluster().spec.publish_ipv6, port.host_ip


@pytest.fixture(autouse=True)
def as_in_a_new_swarm(servers, docker):
    succeed(servers, "swarm update --publish-ipv6 on")


@pytest.mark.parametrize(
    ("mode", "engine", "proxy_setting", "has_ipv6"),
    [
        ("ingress", "20.10.24+dfsg1", "", False),
        ("ingress", "29.7.1", "", False),
        ("ingress", "29.10.1", "", True),
        ("ingress", "29.10.1", "file", False),
        ("ingress", "29.10.1", "flag", False),
        ("host", "28.5.2", "", True),
        ("host", "28.5.2", "file", False),
    ],
)
def test_the_swarm_publishes_over_ipv6_only_if_dockers_did(
    servers, docker, mode, engine, proxy_setting, has_ipv6
):
    publish(docker, mode=mode, engine=engine)
    if proxy_setting == "file":
        docker.files["host3", DAEMON_FILE] = '{"userland-proxy": false}'
    if proxy_setting == "flag":
        docker.command_line += b"--userland-proxy=false\0"

    output = succeed(servers, IMPORT)

    assert ipv6_settings(servers) == (has_ipv6, "")
    assert ("--publish-ipv6 on" in output) != has_ipv6


def test_a_swarm_that_serves_ipv6_keeps_it_for_its_own_ports_only(servers, docker):
    publish(docker)
    succeed(servers, "service create --detach --no-resolve-image --name site --publish 80:80 app:1")

    assert '"host_ip: 0.0.0.0"' in succeed(servers, IMPORT)

    assert ipv6_settings(servers) == (True, "0.0.0.0")
    assert not servers.cluster.service("site").spec.endpoint_spec.ports[0].host_ip


def test_a_repeated_import_leaves_ipv6_on_once_the_user_has_chosen_it(servers, docker):
    publish(docker)
    succeed(servers, IMPORT)
    succeed(servers, "swarm update --publish-ipv6 on")

    succeed(servers, IMPORT)

    assert ipv6_settings(servers) == (True, "")
