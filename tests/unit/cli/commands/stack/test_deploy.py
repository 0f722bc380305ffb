"""The stacks that `test_docker_stack` compares, deployed by the command to the real Control."""

from collections.abc import Sequence
from pathlib import Path

import pytest
from click.testing import Result

from swarmlet.api.networks import PREDEFINED_LABEL
from swarmlet.store.tables import StoredObject
from tests.builders import a_config, a_network, a_secret
from tests.unit.cli.cluster import Cluster
from tests.unit.compose.compose_files import EXTERNAL, STACKS, VARIABLES, WINDOWS, files_of


@pytest.fixture
def objects() -> Sequence[StoredObject]:
    """What the stacks say is there already."""
    return (
        # The allocator makes it in every swarm.
        a_network("host", scope="local", labels={PREDEFINED_LABEL: "true"}),
        *(a_network(name, scope="swarm") for name in EXTERNAL["networks"]),
        *(a_secret(name) for name in EXTERNAL["secrets"]),
        *(a_config(name) for name in EXTERNAL["configs"]),
    )


def deploy(cluster: Cluster, files: Sequence[Path]) -> Result:
    flags = [word for name in files for word in ("-c", str(name))]
    return cluster.run("stack", "deploy", "--detach", *flags, "shop", env=VARIABLES)


@pytest.mark.integration
@pytest.mark.parametrize("stack", STACKS, ids=lambda path: path.name)
def test_a_stack_is_deployed_and_deployed_again_without_a_change(cluster: Cluster, stack: Path) -> None:
    files = [path for path in files_of(stack) if path.name != WINDOWS]

    first = deploy(cluster, files)
    before = cluster.versions()
    again = deploy(cluster, files)

    assert (first.exit_code, again.exit_code) == (0, 0), first.output + again.output
    assert "Creating service shop_" in first.output
    assert cluster.versions() == before


def test_a_service_for_windows_is_refused(cluster: Cluster) -> None:
    (files,) = (files_of(stack) for stack in STACKS if stack.name == "everything")

    result = deploy(cluster, files)

    assert result.exit_code == 1
    assert result.stderr.endswith(
        "a credential spec is for containers of Windows, and nodes here run Linux\n"
    )
