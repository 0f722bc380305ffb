"""Fixtures with labs of three real managers."""

from collections.abc import Iterator

import pytest

from tests.e2e.labs import Commands, daemons, running_lab, short_tmp

__all__ = ["daemons", "short_tmp"]


@pytest.fixture(scope="package")
def shared_lab() -> Iterator[Commands]:
    """A lab of three managers that tests share. Each test must leave it healthy."""
    with running_lab("--managers", "3") as commands:
        yield commands


@pytest.fixture
def healthy_lab(shared_lab: Commands) -> Iterator[Commands]:
    """The shared lab, with every service of the test removed at its end."""
    before = set(shared_lab.swarmlet("service", "ls", "-q").split())
    yield shared_lab
    made = set(shared_lab.swarmlet("service", "ls", "-q").split()) - before
    if made:
        shared_lab.swarmlet("service", "rm", *made)


@pytest.fixture
def lab(healthy_lab: Commands) -> Iterator[Commands]:
    """The shared lab for a test that kills, pauses or partitions nodes. They are recovered afterwards."""
    yield healthy_lab
    healthy_lab.recover_nodes()


@pytest.fixture
def disposable_lab() -> Iterator[Commands]:
    """A private lab of three managers, for a test that destroys its swarm."""
    with running_lab("--managers", "3") as commands:
        yield commands
