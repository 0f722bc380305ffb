"""Published ports on a host whose programs have them already, with IPVS."""

import pytest

from swarmlet.network.ingress.backend import PortBackend
from swarmlet.network.ingress.ipvs import IPVS
from tests.network.ingress.host_program_contract import (
    pytestmark,
    test_host_programs_keep_their_clients_unless_the_node_published_their_ports_earlier,
)

__all__ = [
    "pytestmark",
    "test_host_programs_keep_their_clients_unless_the_node_published_their_ports_earlier",
]


@pytest.fixture(scope="module")
def backend() -> PortBackend:
    return IPVS
