import pytest

from tests.unit.cli.fixtures import cluster  # noqa: F401
from tests.unit.provision.swarm import Hosts, nodes


@pytest.fixture
def objects():
    return list(nodes())


@pytest.fixture
def hosts(cluster, monkeypatch):  # noqa: F811
    return Hosts(cluster, monkeypatch)
