"""What a host that joins again is told about its old entries."""

import shlex

from swarmlet.api import pb
from swarmlet.control.former_nodes import former_note, present_node
from tests.builders import a_node
from tests.unit.control.fakes import make_fixture

DOWN = pb.NODE_STATE_DOWN


def commands_after_joining(*others):
    view = make_fixture(*others, a_node("beta", id="new", state=pb.NODE_STATE_UNKNOWN)).store.view
    return [shlex.split(line)[1:] for line in former_note(view, "new").splitlines() if line.startswith(" ")]


def elsewhere(state):
    return a_node("beta", id="far", state=state, status=pb.NodeStatus(addr="10.0.0.9"))


def test_a_rejoined_host_is_shown_commands_to_restore_its_labels_and_remove_its_old_node():
    old = a_node("beta", id="old", labels={"disk": "fast $ssd", "swarmlet.replaced": "worker"})

    assert commands_after_joining(old, elsewhere(DOWN)) == [
        ["node", "update", "--label-add", "disk=fast $ssd", "new"],
        ["node", "rm", "old"],
    ]


def test_a_node_of_the_same_name_at_another_address_is_mentioned_only_if_down():
    assert commands_after_joining(elsewhere(pb.NODE_STATE_READY)) == []
    assert commands_after_joining(elsewhere(DOWN)) == [["node", "rm", "far"]]


def test_a_shared_hostname_resolves_to_no_node_until_the_old_one_is_down():
    assert present_node([a_node("beta"), a_node("beta", state=pb.NODE_STATE_UNKNOWN)]) is None
