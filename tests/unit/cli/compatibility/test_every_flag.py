"""Checks what docs/reference/parity.md lists as working or refused against the real Control."""

from collections.abc import Sequence

import pytest

from swarmlet.store.tables import StoredObject
from tests.builders import a_config, a_network, a_secret
from tests.unit.cli.cluster import Cluster
from tests.unit.cli.docker_flags import CREATED, NOT_IN_THE_SPEC, OBJECTS
from tools import parity

CREATIONS = {
    "service create": [f"--detach {text} nginx" for text in CREATED],
    "secret create": ["--label a=b --template-driver golang new -"],
    "config create": ["--label a=b --template-driver golang new -"],
    "network create": [
        """
        --attachable --driver overlay --internal --ipv4 --ipv6 --label a=b --opt encrypted --scope swarm
        --subnet 10.5.0.0/24 --gateway 10.5.0.1 --ip-range 10.5.0.0/25 --aux-address router=10.5.0.5
        --ipam-driver default --ipam-opt a=b new
        """,
        "--ingress new-ingress",
        "--config-only --subnet 10.6.0.0/24 here",
        "--driver macvlan --config-from here lan",
    ],
}


@pytest.fixture
def objects() -> Sequence[StoredObject]:
    return (
        *(a_network(name, scope="swarm") for name in OBJECTS["networks"]),
        *(a_secret(name) for name in OBJECTS["secrets"]),
        *(a_config(name) for name in OBJECTS["configs"]),
    )


@pytest.mark.parametrize("path", [path for path in parity.FLAGS if path.endswith(" create")])
def test_the_test_data_has_a_value_for_every_create_flag(cluster: Cluster, path: str) -> None:
    for line in CREATIONS[path]:
        result = cluster.run(*path.split(), *line.split(), input="data")
        assert result.exit_code == 0, result.output

    given = {word.partition("=")[0] for line in CREATIONS[path] for word in line.split()}
    assert {f"--{flag}" for flag in parity.taken(path)} - NOT_IN_THE_SPEC <= given


def test_a_stack_with_every_deploy_key_is_accepted(cluster: Cluster) -> None:
    result = cluster.run("stack", "deploy", "--detach", "-c", "-", "shop", input=parity.PROJECT)

    assert result.exit_code == 0, result.output


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("secret create --driver vault new", "secrets have no drivers"),
        ("service create --credential-spec file://web.json nginx", "for containers of Windows"),
        ("service update --credential-spec file://web.json web", "for containers of Windows"),
    ],
)
def test_unsupported_options_are_refused_with_a_reason(cluster: Cluster, line: str, reason: str) -> None:
    cluster.run("service", "create", "--detach", "--name", "web", "nginx")

    result = cluster.run(*line.split())

    assert result.exit_code == 1
    assert reason in result.stderr
