"""The resource usage that open tabs share."""

import time

from swarmlet.dashboard.usage.poller import UsagePoller


def test_nodes_that_no_longer_answer_are_forgotten_while_a_tab_stays_open():
    poller = UsagePoller(node=None)
    poller._reports = {"removed": (time.monotonic() - 60, []), "present": (time.monotonic(), [])}

    assert list(poller.sums()["nodes"]) == list(poller._reports) == ["present"]
