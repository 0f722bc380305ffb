"""Listing, updating, demoting and removing nodes through the control API."""

import re

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import Conflict, FailedPrecondition, InvalidArgument, NotFound
from swarmlet.store.store import Transaction
from tests.builders import a_cluster, a_node
from tests.unit.control.fakes import ControlFixture, FakeConsensus, make_fixture

MANAGER = pb.NODE_ROLE_MANAGER
WORKER = pb.NODE_ROLE_WORKER


def a_manager(node_id: str) -> pb.Node:
    return a_node(node_id, role=MANAGER, id=node_id)


def three_managers() -> ControlFixture:
    names = ["one", "two", "three"]
    return make_fixture(*map(a_manager, names), consensus=FakeConsensus("one", names))


async def updated(fixture: ControlFixture, reference: str, **spec: object) -> pb.Node:
    node = (await fixture.control.get_node(pb.GetNodeRequest(reference=reference))).node
    requested = pb.NodeSpec()
    requested.CopyFrom(node.spec)
    for field, value in spec.items():
        setattr(requested, field, value)
    response = await fixture.control.update_node(
        pb.UpdateNodeRequest(node_id=reference, version=node.version.index, spec=requested)
    )
    return response.node


# ---- found and listed


async def test_a_node_is_found_by_id_hostname_prefix_and_self() -> None:
    fixture = make_fixture(a_node("alpha", id="one"), a_node("beta", id="two"), a_node("beta", id="three"))

    async def found(reference: str) -> str:
        return (await fixture.control.get_node(pb.GetNodeRequest(reference=reference))).node.id

    assert await found("self") == "one"
    assert await found("alpha") == "one"
    assert await found("tw") == "two"
    with pytest.raises(
        InvalidArgument,
        match=r"^node beta is ambiguous \(2 matches found\): use an id: \w+ \(\w+\), \w+ \(\w+\)$",
    ):
        await found("beta")
    with pytest.raises(NotFound, match=r"^node gamma not found$"):
        await found("gamma")


@pytest.mark.parametrize(
    ("key", "values", "hosts"),
    [
        ("name", ["al"], ["alpha"]),
        ("id", ["two", "th"], ["beta", "gamma"]),
        ("role", ["manager"], ["alpha"]),
        ("role", ["Worker", "manager"], ["alpha", "beta", "gamma"]),
        ("membership", ["accepted"], ["alpha", "beta", "gamma"]),
        ("membership", ["pending"], []),
        ("node.label", ["zone=east"], ["beta"]),
        ("node.label", ["zone"], ["beta", "gamma"]),
        ("label", ["disk=ssd"], ["gamma"]),
    ],
)
async def test_nodes_are_listed_by_filter(key: str, values: list[str], hosts: list[str]) -> None:
    gamma = a_node("gamma", id="three", labels={"zone": "west"})
    gamma.description.engine.labels["disk"] = "ssd"
    fixture = make_fixture(
        a_node("alpha", id="one", role=MANAGER), a_node("beta", id="two", labels={"zone": "east"}), gamma
    )

    listed = await fixture.control.list_nodes(
        pb.ListNodesRequest(filters=[pb.Filter(key=key, values=values)])
    )

    assert [n.description.hostname for n in listed.nodes] == hosts


@pytest.mark.parametrize(
    ("key", "text"),
    [
        ("foo", "invalid filter 'foo'"),
        ("role", "invalid role filter: 'boss'"),
        ("membership", "invalid membership filter: 'boss'"),
    ],
)
async def test_an_unknown_node_filter_is_refused(key: str, text: str) -> None:
    request = pb.ListNodesRequest(filters=[pb.Filter(key=key, values=["boss"])])

    with pytest.raises(InvalidArgument, match=f"^{text}$"):
        await make_fixture().control.list_nodes(request)


async def statuses(fixture: ControlFixture) -> dict[str, tuple[bool, int]]:
    listed = await fixture.control.list_nodes(pb.ListNodesRequest())
    return {
        n.id: (n.manager_status.leader, n.manager_status.reachability)
        for n in listed.nodes
        if n.HasField("manager_status")
    }


async def test_the_leader_reports_which_managers_it_reaches() -> None:
    fixture = three_managers()
    fixture.consensus.reached = {"one", "two"}

    assert await statuses(fixture) == {
        "one": (True, pb.REACHABILITY_REACHABLE),
        "two": (False, pb.REACHABILITY_REACHABLE),
        "three": (False, pb.REACHABILITY_UNREACHABLE),
    }


async def test_a_follower_derives_manager_reachability_from_the_node_state() -> None:
    names = ["one", "two", "three"]
    nodes = list(map(a_manager, names))
    nodes[2].status.state = pb.NODE_STATE_DOWN
    fixture = make_fixture(*nodes, consensus=FakeConsensus("one", names))
    fixture.consensus.elect("two")

    assert await statuses(fixture) == {
        "one": (False, pb.REACHABILITY_REACHABLE),
        "two": (True, pb.REACHABILITY_REACHABLE),
        "three": (False, pb.REACHABILITY_UNREACHABLE),
    }


async def test_a_node_that_is_no_longer_a_member_has_no_manager_status() -> None:
    former = a_node("former", id="former")
    former.manager_status.reachability = pb.REACHABILITY_REACHABLE
    fixture = make_fixture(a_manager("one"), former)

    assert list(await statuses(fixture)) == ["one"]


# ---- changed


async def test_availability_labels_and_role_can_be_changed() -> None:
    fixture = make_fixture(a_manager("one"), a_node("two", id="two"))

    await updated(fixture, "two", availability=pb.NODE_AVAILABILITY_DRAIN)
    node = await updated(fixture, "two", role=MANAGER)

    assert node.spec.availability == pb.NODE_AVAILABILITY_DRAIN
    assert node.spec.role == MANAGER


async def test_a_node_update_from_an_old_version_is_refused() -> None:
    fixture = make_fixture(a_node("two", id="two"))

    with pytest.raises(Conflict, match=r"^update out of sequence$"):
        await fixture.control.update_node(pb.UpdateNodeRequest(node_id="two", version=99))


async def test_a_changed_node_description_does_not_make_a_spec_update_conflict() -> None:
    fixture = make_fixture(a_manager("one"), a_node("two", id="two"))
    read = fixture.store.view.nodes.get("two")
    assert read is not None

    def report(transaction: Transaction) -> None:
        with transaction.edit(read) as changed:
            changed.description.hostname = "deux"

    await fixture.store.update(report)
    spec = pb.NodeSpec(role=read.spec.role, availability=pb.NODE_AVAILABILITY_DRAIN)
    request = pb.UpdateNodeRequest(node_id="two", version=read.version.index, spec=spec)

    response = await fixture.control.update_node(request)

    assert response.node.spec == spec
    with pytest.raises(Conflict, match=r"^update out of sequence$"):
        await fixture.control.update_node(request)


async def test_a_node_update_that_changes_nothing_writes_nothing() -> None:
    fixture = make_fixture(a_node("two", id="two"))
    before = fixture.store.applied_index

    await updated(fixture, "two")

    assert fixture.store.applied_index == before


@pytest.mark.parametrize(
    ("field", "text"), [("role", "invalid Role: 9"), ("availability", "invalid Availability: 9")]
)
async def test_an_unknown_role_or_availability_is_refused(field: str, text: str) -> None:
    fixture = make_fixture(a_node("two", id="two"))

    with pytest.raises(InvalidArgument, match=text):
        await updated(fixture, "two", **{field: 9})


async def test_the_last_manager_cannot_be_demoted() -> None:
    fixture = make_fixture(a_manager("one"), a_node("two"))

    with pytest.raises(FailedPrecondition, match=r"^attempting to demote the last manager of the swarm$"):
        await updated(fixture, "one", role=WORKER)


async def test_a_demotion_that_would_lose_the_quorum_is_refused() -> None:
    fixture = three_managers()
    fixture.consensus.reached = {"one", "two"}

    with pytest.raises(FailedPrecondition, match="this would result in a loss of quorum"):
        await updated(fixture, "two", role=WORKER)


async def test_a_manager_that_is_lost_can_be_demoted() -> None:
    fixture = three_managers()
    fixture.consensus.reached = {"one", "two"}

    node = await updated(fixture, "three", role=WORKER)

    assert node.spec.role == WORKER


@pytest.mark.parametrize(
    ("managers", "warning"),
    [
        (2, "only one manager is left: if it is lost, the swarm can only be restored from a backup"),
        (3, "only two managers are left: if either fails, the swarm cannot be changed"),
        (4, ""),
        (5, "4 managers are left, which tolerate the failure of 1, as 3 would"),
    ],
)
async def test_a_demotion_warns_of_the_remaining_fault_tolerance(managers: int, warning: str) -> None:
    names = [f"m{number}" for number in range(managers)]
    fixture = make_fixture(*map(a_manager, names), consensus=FakeConsensus("m1", names))
    version = (await fixture.control.get_node(pb.GetNodeRequest(reference="m0"))).node.version.index

    response = await fixture.control.update_node(
        pb.UpdateNodeRequest(node_id="m0", version=version, spec=pb.NodeSpec(role=WORKER))
    )

    assert "".join(response.warnings).startswith(warning)
    assert bool(response.warnings) == bool(warning)


async def test_a_forced_demotion_warns_of_the_unreachable_managers() -> None:
    fixture = three_managers()
    fixture.consensus.reached = {"one", "two"}
    spec = pb.NodeSpec(role=WORKER)
    version = (await fixture.control.get_node(pb.GetNodeRequest(reference="two"))).node.version.index

    response = await fixture.control.update_node(
        pb.UpdateNodeRequest(node_id="two", version=version, spec=spec, force=True)
    )

    assert response.node.spec.role == WORKER
    (warning,) = response.warnings
    assert warning.startswith("of the 2 other managers only 1 can be reached (not three)")


async def test_a_node_below_the_clusters_feature_level_is_not_promoted() -> None:
    old = a_node("old", id="old")
    unheard = pb.Node(id="unheard")
    fixture = make_fixture(a_cluster(feature_level=1), a_manager("one"), old, unheard)

    with pytest.raises(FailedPrecondition, match="supports none above 0; upgrade it first"):
        await updated(fixture, "old", role=MANAGER)

    assert (await updated(fixture, "unheard", role=MANAGER)).spec.role == MANAGER


async def test_the_last_manager_check_counts_no_pending_promotion_or_demotion() -> None:
    names = ["one", "two", "three"]
    fixture = make_fixture(*map(a_manager, [*names, "promoted"]), consensus=FakeConsensus("one", names))
    await updated(fixture, "two", role=WORKER)
    await updated(fixture, "three", role=WORKER)

    # All three vote still, and a fourth may never come.
    with pytest.raises(FailedPrecondition, match="the last manager of the swarm"):
        await updated(fixture, "one", role=WORKER)


# ---- removed


async def test_a_node_that_is_ready_is_only_removed_by_force() -> None:
    fixture = make_fixture(a_manager("one"), a_node("two", id="two"))

    with pytest.raises(FailedPrecondition, match=re.escape("node two is not down and can't be removed")):
        await fixture.control.remove_node(pb.RemoveNodeRequest(node_id="two"))
    await fixture.control.remove_node(pb.RemoveNodeRequest(node_id="two", force=True))

    assert fixture.store.view.nodes.get("two") is None


async def test_a_manager_is_not_removed_even_by_force() -> None:
    fixture = three_managers()

    with pytest.raises(
        FailedPrecondition,
        match=re.escape(
            "node two is a cluster manager and is a member of the raft cluster. "
            "It must be demoted to worker before removal"
        ),
    ):
        await fixture.control.remove_node(pb.RemoveNodeRequest(node_id="two", force=True))


async def test_removing_an_unknown_node_fails() -> None:
    with pytest.raises(NotFound, match=r"^node two not found$"):
        await make_fixture().control.remove_node(pb.RemoveNodeRequest(node_id="two"))


async def test_a_retried_node_removal_gets_the_same_response() -> None:
    fixture = make_fixture(a_node("two", id="two", state=pb.NODE_STATE_DOWN))
    request = pb.RemoveNodeRequest(operation_id="once", node_id="two")

    assert await fixture.control.remove_node(request) == await fixture.control.remove_node(request)
