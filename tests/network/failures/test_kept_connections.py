"""Programs that keep their connections and only wait, through failures. One lab; the tests run in order."""

import time

import pytest

from swarmlet.network.connections.resets import REPEAT_SECONDS
from tests.network import kept_lab
from tests.network.kept_lab import NODES, TARGET, running_idle_connection_lab

pytestmark = [pytest.mark.slow, pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(600)]

ENTRY, AWAY = NODES[0], NODES[-1]


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with running_idle_connection_lab(tmp_path_factory.mktemp("kept"), has_router=True) as lab:
        yield lab


def test_a_partition_keeps_connections_to_the_only_task_and_leaves_none_half_open(lab):
    kept_lab.connections_to_the_only_task_survive_a_partition(lab, seconds=0)


def test_connections_that_the_server_closed_in_a_partition_end_for_clients_afterwards(lab):
    lab.until_healthy()

    with lab.connections("pinned", ENTRY) as only, lab.connections("web", ENTRY) as replicas:
        with lab.cut_off(AWAY):
            lab.abort_clients_of("pinned", AWAY)
            lab.until_ended(each for each in replicas if each.node == AWAY)

        lab.until_ended(only)


def test_abandoned_connections_end_for_outside_clients_when_their_entry_node_returns(lab):
    lab.until_healthy()

    with lab.connections("web", ENTRY) as replicas:
        # The daemon itself passes on the clients that come over IPv6, and sends them one reset only.
        remote = [each for each in replicas if each.node != ENTRY and each.path != "published port over IPv6"]
        with lab.unplugged(ENTRY):
            lab.until_ended(each for each in remote if each.path.startswith("service address"))
            # Until everything that the node sends to its clients has been lost.
            time.sleep(sum(REPEAT_SECONDS) + 2)

        lab.until_ended(remote)


def test_container_traffic_works_both_ways_while_the_daemon_is_frozen(lab):
    lab.until_healthy()
    greeting = "echo | busybox timeout 30 busybox nc -w 20 {} " + str(TARGET)

    with (
        lab.connections("pinned", ENTRY) as to_it,
        lab.connections("web", AWAY) as from_it,
        lab.heartbeats("1s"),
        lab.frozen_daemon(AWAY),
    ):
        lab.until(lambda: lab.is_down(AWAY, asking=ENTRY), "the node is Down")
        lab.until(lambda: "<" in lab.in_container(AWAY, "caller", greeting.format("web") + " || :"), "names")

        assert f"<{AWAY}>" in lab.in_container(ENTRY, "caller", greeting.format("pinned"))
        # The daemon itself passes on the clients that come over IPv6.
        by_kernel = [each for each in from_it if each.path != "published port over IPv6"]
        assert [each for each in (*to_it, *by_kernel) if not each.works()] == []


def test_the_leaders_power_loss_ends_the_connections_of_its_tasks_and_no_others(lab):
    kept_lab.power_loss_ends_the_connections_of_its_tasks_and_no_others(lab, "leader")


def test_a_successor_gets_the_lock_of_a_worker_that_has_lost_power(lab):
    with lab.heartbeats("1s"):
        kept_lab.a_successor_gets_the_lock_of_a_worker_that_has_lost_power(lab)


def test_connections_end_on_both_sides_if_the_only_task_stays_unreachable(lab):
    lab.until_healthy()

    with lab.connections("pinned", ENTRY) as kept, lab.cut_off(AWAY):
        lab.until_ended(kept)
        lab.until(lambda: lab.clients_of("pinned", AWAY) == 0, "the server knows that its clients left")
