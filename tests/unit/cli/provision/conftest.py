import pytest

from tests.unit.cli.provision.swarm import Hosts, nodes


@pytest.fixture
def objects():
    return list(nodes())


@pytest.fixture
def hosts(cluster, monkeypatch):
    return Hosts(cluster, monkeypatch)
