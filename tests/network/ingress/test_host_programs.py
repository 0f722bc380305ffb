"""Published ports on a host whose programs have them already: a whole node's rules, in namespaces.

Asked of nftables here, and of IPVS in `tests.ipvs.test_host_programs`.
"""

import pytest

from swarmlet.network.ingress.backend import PortBackend
from swarmlet.network.ingress.nftables import NFTABLES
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
    return NFTABLES
