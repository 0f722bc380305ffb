"""Endpoint tables and new containers, with nftables."""

import pytest

from tests.network.kernel.updates_contract import UpdatesContract
from tests.network.namespace_hosts import can_make_namespaces

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
]


class TestNftables(UpdatesContract):
    balancer = "nftables"
