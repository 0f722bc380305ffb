"""Fixtures for tests that run the command line."""

from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.convergence import goal
from swarmlet.rules.rollouts import replicas
from swarmlet.store.tables import StoredObject
from tests.builders import a_cluster
from tests.unit.cli.cluster import Cluster, served
from tests.unit.cli.fakes import FakeDaemon, serving
from tests.unit.cli.provisioning import Servers
from tests.unit.control.fakes import make_fixture


@pytest.fixture
def daemon(tmp_path: Path) -> Iterator[FakeDaemon]:
    """A fake daemon that records requests and sends scripted responses."""
    fake = FakeDaemon(tmp_path / "s.sock")
    with serving(fake):
        yield fake


@pytest.fixture
def objects() -> Sequence[StoredObject]:
    """The objects that `cluster` starts with. Test files override this fixture."""
    return ()


@pytest.fixture
def cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, objects: Sequence[StoredObject]
) -> Iterator[Cluster]:
    """A daemon with the real Control. Commands skip the monitor period and run in `tmp_path`."""
    for module in (goal, replicas):
        monkeypatch.setattr(module, "monitor_ns_of", lambda config: config.monitor_ns)
    monkeypatch.chdir(tmp_path)
    found = Cluster(tmp_path / "s.sock", make_fixture(a_cluster(feature_level=FEATURE_LEVEL), *objects))
    with served(found):
        yield found


@pytest.fixture
def servers(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Servers:
    """Fake ssh hosts that can join and leave `cluster`."""
    return Servers(cluster, monkeypatch, tmp_path)
