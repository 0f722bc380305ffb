"""When a node resets its connections with a task, and which tasks get new connections."""

import asyncio

import pytest

from swarmlet.api import pb
from swarmlet.network.table import Verdicts
from tests.unit.network.endpoints import make_endpoint, make_service, make_table
from tests.unit.network.reachability import HERE, THERE, Node, used

STARTING = pb.ENDPOINT_STATE_STARTING


def absent(absence=pb.ABSENCE_MAY_SERVE):
    task = make_endpoint("t2", "there", THERE, STARTING)
    task.absence = absence
    return task


def replicas():
    return make_table(make_service(make_endpoint("t1", "here", HERE), make_endpoint("t2", "there", THERE)))


def only(task=None):
    return make_table(make_service(task or make_endpoint("t2", "there", THERE)))


def with_successor(**fields):
    successor = make_endpoint("t3", "here", HERE)
    successor.slot = 2
    for name, value in fields.items():
        setattr(successor, name, value)
    return make_table(make_service(absent(), successor))


def seconds_until(table, holds):
    """For how long the other node has to be silent; None if a minute is not enough."""
    node = Node(table)

    async def story():
        await asyncio.sleep(1.25)
        silence = asyncio.create_task(node.silence(60))
        for tenths in range(600):
            if holds(node.reachability.table):
                silence.cancel()
                return tenths / 10
            await asyncio.sleep(0.1)
        return None

    return node.run(story)


@pytest.mark.parametrize(
    ("table", "as_server", "as_caller"),
    [
        (replicas(), 5, 35),
        (only(), 30, 35),
        (only(absent()), 30, 35),
        (with_successor(), 5, 5),
        (with_successor(state=STARTING, has_begun=True), 30, 5),
        (with_successor(state=STARTING), 30, 35),
        (with_successor(slot=3), 5, 35),
    ],
    ids=[
        "replica",
        "only",
        "only and Down",
        "replaced",
        "successor begun",
        "successor prepared",
        "other slot",
    ],
)
def test_connections_of_an_unreachable_task_are_reset_sooner_if_it_has_a_substitute(
    table, as_server, as_caller
):
    assert 0 <= seconds_until(table, lambda now: "t2" in now.verdicts.lost_servers) - as_server <= 1
    assert 0 <= seconds_until(table, lambda now: "t2" in now.verdicts.lost_callers) - as_caller <= 1


def test_clients_that_came_through_an_unreachable_node_are_lost_after_35_seconds():
    assert seconds_until(make_table(), lambda now: "there" in now.verdicts.lost_callers) == pytest.approx(
        35, abs=1
    )


@pytest.mark.parametrize(("table", "seconds"), [(replicas(), 4.5), (with_successor(), 4.5), (only(), 29)])
def test_repeated_short_partitions_reset_no_connections(table, seconds):
    node = Node(table)

    async def story():
        for _ in range(5):
            await node.silence(seconds)
            await asyncio.sleep(1)

    node.run(story)

    assert not any(each.verdicts.lost_servers or each.verdicts.lost_callers for each in node.applied)
    assert node.reachability.table.verdicts.returns == {"there": 5}


def test_a_reachable_task_on_a_down_node_keeps_its_connections_and_is_used_as_a_last_resort():
    last, replaced = Node(only(absent())).run_for(600), Node(with_successor()).run_for(600)
    given_up = Node(only(absent(pb.ABSENCE_KEEPS_CONNECTIONS))).run_for(600)

    assert [used(table) for table in (last, replaced, given_up)] == [["there"], ["here"], []]
    assert replaced.services[0].endpoints[0].state == pb.ENDPOINT_STATE_UNREACHABLE
    assert given_up.services[0].endpoints[0].state == pb.ENDPOINT_STATE_DRAINING
    assert last.verdicts == replaced.verdicts == given_up.verdicts == Verdicts()


def test_the_last_task_leaves_the_balancer_once_leader_and_probes_agree_on_a_lasting_partition():
    assert seconds_until(only(absent()), lambda now: not used(now)) == pytest.approx(5.5, abs=0.6)


@pytest.mark.integration
def test_permanently_failing_probes_eject_the_only_task_once_and_then_restore_it():
    node = Node(only(), silent=["there"])

    node.run_for(900)

    assert [used(table) for table in node.applied] == [[], ["there"]]


def test_an_unreachable_task_is_declared_lost_even_if_its_path_is_probed_rarely():
    others = [make_endpoint(f"t{n}", f"node{n}", HERE) for n in range(3, 2000)]
    crowd = make_service(*others)
    crowd.service_id = "crowd"
    node = Node(make_table(only().services[0], crowd), silent=["there"])

    node.run_for(120)

    assert any("t2" in table.verdicts.lost_servers for table in node.applied)


def test_a_stalled_node_declares_no_peer_lost_and_checks_its_own_connections(monkeypatch):
    node = Node(replicas(), silent=["there"])
    sleep = asyncio.sleep

    async def story():
        await sleep(2)
        monkeypatch.setattr(asyncio, "sleep", lambda seconds: sleep(seconds * 20))
        await sleep(45)

    node.run(story)

    assert not node.reachability.table.verdicts.lost_servers
    assert node.reachability.table.verdicts.returns["here"]


def test_a_node_that_is_down_causes_no_path_report_or_warning():
    table = with_successor()
    table.nodes["there"].is_down = True
    node = Node(table, silent=["there"])

    node.run_for(60)

    assert (node.reports, node.reachability.unreachable) == ([], frozenset())
