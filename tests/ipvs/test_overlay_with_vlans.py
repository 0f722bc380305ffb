"""Overlays in a kernel as distributions have it: another release, and a bridge that knows VLANs.

The rest of what overlays must do is tested in this machine's own kernel.
"""

from __future__ import annotations

from tests.network.overlay.fixtures import bare, pair
from tests.network.overlay.overlay_contract import (
    pytestmark,
    test_a_restarted_daemon_takes_up_what_is_there_and_collects_what_nobody_wants,
    test_ipv6_goes_the_same_way,
)

__all__ = [
    "bare",
    "pair",
    "pytestmark",
    "test_a_restarted_daemon_takes_up_what_is_there_and_collects_what_nobody_wants",
    "test_ipv6_goes_the_same_way",
]
