"""An invalid stack is refused before any of its objects is created."""

import pytest

from tests.builders import a_cluster
from tests.unit.cli.cluster import Cluster


def deploy(cluster: Cluster, text: str, *, fails: bool = False) -> str:
    result = cluster.run("stack", "deploy", "-c", "-", "shop", input=text)
    assert (result.exit_code != 0) == fails, result.output
    return result.stderr


GOOD = "services:\n  app: {image: a, networks: [n]}\n"
OWN = "networks: {n: }\n"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            "  web:\n    image: a\n    deploy: {resources: {limits: {memory: 1m}}}\n",
            "stdin:3: service web: invalid memory value 1048576: Must be at least 4MiB",
        ),
        (
            "  web: {image: a, ports: ['80:80']}\n  zoo:\n    image: a\n    ports: ['80:90']\n",
            "stdin:6: service zoo: port 80 is published by service web too",
        ),
        ("  web: {image: a, deploy: {placement: {constraints: [x]}}}\n", "stdin:3: service web: "),
        (
            "  web: {image: a, secrets: [key, b]}\nsecrets: {key: {external: true}, b: {external: true}}\n",
            "secret not found: b: it is declared as external, so create it first\nsecret not found: key",
        ),
        (
            "  web: {image: a, configs: [c]}\nconfigs: {c: {content: x, name: a b}}\n",
            "stdin:4: config c: invalid name, only 64",
        ),
        ("  web: {image: a, dns: [nowhere]}\n", "nowhere"),
        ("  web: {image: a, networks: [o]}\n", 'network "o" is declared as external, but could not be found'),
        (
            "  web: {image: a, ports: ['8080:80']}\n",
            "service shop_web: port '8080' is already in use by service 'other'",
        ),
    ],
)
def test_an_invalid_stack_is_refused_entirely(cluster: Cluster, text: str, message: str) -> None:
    # No manager knows volume claims.
    cluster.view.clusters.put(a_cluster(id=next(iter(cluster.view.clusters)).id))
    cluster.run("service", "create", "--detach", "--name", "other", "--publish", "8080:80", "a")

    output = deploy(cluster, GOOD + text + OWN.replace("}", ", o: {external: true}}"), fails=True)

    assert message in output
    assert [service.spec.name for service in cluster.view.services] == ["other"]
    assert not [network for network in cluster.view.networks if network.spec.name.startswith("shop")]


@pytest.mark.parametrize(
    ("command", "network", "message"),
    [
        ("service create --detach --name shop_web a", "", "service shop_web: name conflicts with"),
        ("network create shop_z", "", "network with name shop_z already exists"),
        (
            "network create --subnet 10.9.0.0/24 other",
            "{ipam: {config: [{subnet: 10.9.0.0/16}]}}",
            "network shop_z: Pool overlaps",
        ),
        ("network create --ingress ingress", "{name: ingress, external: true}", "the ingress network"),
    ],
)
def test_conflicts_with_objects_outside_the_stack_are_found_first(cluster, command, network, message) -> None:
    assert cluster.run(*command.replace("network create", "network create -d overlay").split()).exit_code == 0
    before = cluster.versions()

    text = f"{GOOD}  web: {{image: a, networks: [z]}}\nnetworks:\n  n:\n  z: {network}"

    assert message in deploy(cluster, text, fails=True)
    assert cluster.versions() == before


def test_a_mode_change_is_refused_before_any_service_is_updated(cluster: Cluster) -> None:
    text = "services: {app: {image: %s}, web: {image: a, deploy: {mode: %s}}}"
    deploy(cluster, text % ("a", "replicated"))
    before = cluster.versions()

    output = deploy(cluster, text % ("b", "global"), fails=True)

    assert "service shop_web is replicated and cannot become global" in output
    assert cluster.versions() == before


@pytest.mark.integration
@pytest.mark.parametrize("needs", ["", ", depends_on: {db: {condition: service_healthy}}"])
def test_a_published_port_can_move_to_another_service_in_one_deployment(cluster: Cluster, needs: str) -> None:
    """As when a proxy is put before a service."""
    text = "services: {db: {image: a}, web: {image: a%s%s}%s}"
    deploy(cluster, text % (needs, ", ports: ['80:80']", ""))

    deploy(cluster, text % (needs, "", ", proxy: {image: a, ports: ['80:80']}"))

    assert [p.published_port for p in cluster.service("shop_proxy").spec.endpoint_spec.ports] == [80]


def test_a_published_port_can_move_from_a_service_to_its_dependency(cluster: Cluster) -> None:
    """As when a proxy is taken away: neither service may wait for the other."""
    text = (
        "services: {web: {image: a%s}, proxy: {image: a%s, depends_on: {web: {condition: service_healthy}}}}"
    )
    deploy(cluster, text % ("", ", ports: ['80:80']"))

    deploy(cluster, text % (", ports: ['80:80']", ""))

    assert [p.published_port for p in cluster.service("shop_web").spec.endpoint_spec.ports] == [80]


def test_a_stack_name_that_is_no_dns_label_is_refused(cluster: Cluster) -> None:
    result = cluster.run("stack", "deploy", "-c", "-", "shop.v2", input=GOOD + OWN)

    assert result.exit_code == 1
    assert result.stderr == 'invalid stack name: "shop.v2": name must be valid as a DNS name component\n'
