"""Overlays in a kernel as distributions have it: another release, and a bridge that knows VLANs.

The rest of what overlays must do is tested in this machine's own kernel.
"""

from tests.network.overlay.fixtures import bare, pair
from tests.network.overlay.overlay_contract import (
    pytestmark,
    test_a_restarted_daemon_adopts_overlays_and_removes_stale_interfaces,
    test_containers_on_two_hosts_connect_over_ipv6,
)

__all__ = [
    "bare",
    "pair",
    "pytestmark",
    "test_a_restarted_daemon_adopts_overlays_and_removes_stale_interfaces",
    "test_containers_on_two_hosts_connect_over_ipv6",
]
