"""Fixtures with labs of three real managers."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.e2e.labs import Commands, daemons, running_lab, short_tmp

__all__ = ["daemons", "short_tmp"]


@pytest.fixture(scope="package")
def shared_lab() -> Iterator[Commands]:
    """Three managers for tests that harm nobody but their own services."""
    with running_lab("--managers", "3") as commands:
        yield commands


@pytest.fixture
def calm(shared_lab: Commands) -> Iterator[Commands]:
    """The shared lab, with every service of the test removed at its end."""
    before = set(shared_lab.swarmlet("service", "ls", "-q").split())
    yield shared_lab
    made = set(shared_lab.swarmlet("service", "ls", "-q").split()) - before
    if made:
        shared_lab.swarmlet("service", "rm", *made)


@pytest.fixture
def lab(calm: Commands) -> Iterator[Commands]:
    """The shared lab for a test that kills, pauses and cuts off its nodes: they are mended afterwards."""
    yield calm
    calm.mend()


@pytest.fixture
def lost_lab() -> Iterator[Commands]:
    """Three managers for a test after which they are a swarm no more."""
    with running_lab("--managers", "3") as commands:
        yield commands
