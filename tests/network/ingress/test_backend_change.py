"""The rules of nftables leave the ingress namespace without a gap, as they do in a change to IPVS."""

import errno
import socket
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import takewhile

import pytest

from swarmlet.network.ingress.namespace import INNER_END
from swarmlet.network.ingress.nftables import NFTABLES
from tests.network.mesh import serving_mesh
from tests.network.namespace_hosts import can_make_namespaces

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
]

PORT = 8080


@pytest.fixture
def built():
    with serving_mesh(NFTABLES) as built:
        yield built


async def test_no_connection_is_refused_while_the_table_is_removed(built):
    """A socket at the published port gets what the table does not balance, as IPVS would."""
    await built.publish(port := built.port(PORT, "red"))
    ingress, is_done, outcomes = built.nodes["one"].ingress, threading.Event(), Counter()
    removal = None

    def connect():
        # No port twice: conntrack would remember the earlier connection.
        for own in takewhile(lambda _: not is_done.is_set(), range(1024, 65536)):
            with socket.socket() as client:
                client.bind(("", own))
                client.settimeout(0.005)
                began_in = removal
                outcome = client.connect_ex((built.address_of("one"), PORT))
                # While the table is put back, a packet can pass `arriving` before it and `refuse` after it.
                if began_in is not None and began_in == removal:
                    outcomes[outcome] += 1

    listener = ingress.namespace.call(lambda: socket.create_server((str(INNER_END.ip), PORT)))
    with listener, ThreadPoolExecutor() as threads:
        threads.submit(built.client.host.run, connect)
        try:
            for number in range(40):
                removal = number
                ingress.namespace.call(lambda: NFTABLES.inside().remove())
                removal = None
                await ingress.sync(ingress._network, {str(port): port}, verify=True)
        finally:
            is_done.set()

    assert outcomes[0] and not outcomes[errno.ECONNREFUSED], outcomes
