"""Published ports on a host whose programs have them already, with IPVS."""

from __future__ import annotations

import pytest

from swarmlet.network.ingress.backend import PortBackend
from swarmlet.network.ingress.ipvs import IPVS
from tests.network.ingress.host_program_contract import (
    pytestmark,
    test_programs_keep_their_clients_unless_the_node_has_served_their_ports_before,
)

__all__ = ["pytestmark", "test_programs_keep_their_clients_unless_the_node_has_served_their_ports_before"]


@pytest.fixture(scope="module")
def backend() -> PortBackend:
    return IPVS
