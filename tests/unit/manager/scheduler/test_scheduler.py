"""Which node the scheduler assigns a task to, and the task's error if no node fits."""

from collections import Counter
from datetime import timedelta
from typing import Any

import pytest

from swarmlet.api import pb
from swarmlet.manager.scheduler.scheduler import KEY, Scheduler
from swarmlet.placement.filters import Pipeline
from swarmlet.placement.node_set import NodeInfo, NodeSet
from swarmlet.store.store import Store
from tests.builders import GIB, NOW, a_node, a_service, a_task, make_store
from tests.unit.manager.harness import Cluster, now_or_never
from tests.unit.manager.scheduling import a_waiting_task, placement_edits, schedule


def placed(store: Store, service: pb.Service) -> dict[str, int]:
    return Counter(t.node_id for t in store.view.tasks.find("service", service.id) if t.node_id)


def the_error(store: Store, service: pb.Service) -> str:
    (error,) = {t.status.err for t in store.view.tasks.find("service", service.id) if not t.node_id}
    return error


def reserving(memory: int = 0, cpus: float = 0) -> pb.TaskSpec:
    spec = pb.TaskSpec()
    spec.resources.reservations.memory_bytes = memory
    spec.resources.reservations.nano_cpus = int(cpus * 1_000_000_000)
    return spec


def test_a_waiting_task_is_assigned_to_a_node() -> None:
    node, service = a_node(), a_service()
    store = schedule(node, service, a_waiting_task(service))

    (task,) = store.view.tasks
    assert task.node_id == node.id
    assert task.status.state == pb.TASK_STATE_ASSIGNED
    assert task.status.message == "scheduler assigned task to node"


def test_tasks_of_one_version_are_each_placed_by_their_own_constraints() -> None:
    """The last good revision takes over the constraints that change during an update. Its tasks do not."""
    allowed, excluded, service = a_node("allowed"), a_node("excluded"), a_service()
    free, bound = (a_waiting_task(service, slot=slot) for slot in (1, 2))
    bound.spec.placement.constraints.append("node.hostname!=excluded")

    store = schedule(allowed, excluded, service, free, bound)

    assert store.view.tasks.get(bound.id).node_id == allowed.id


def test_a_task_that_is_only_to_be_prepared_is_placed_too() -> None:
    node, service = a_node(), a_service()
    store = schedule(node, service, a_waiting_task(service, desired=pb.TASK_STATE_READY))

    assert placed(store, service) == {node.id: 1}


def test_a_task_that_is_no_longer_wanted_is_not_placed() -> None:
    node, service = a_node(), a_service()
    store = schedule(node, service, a_waiting_task(service, desired=pb.TASK_STATE_SHUTDOWN))

    assert placed(store, service) == {}


def test_nodes_with_fewer_tasks_of_the_service_come_first_then_those_with_fewer_tasks() -> None:
    busy, idle = a_node("busy"), a_node("idle")
    web, other = a_service("web"), a_service("other")
    tasks = [a_task(other, i, node_id=busy.id) for i in range(1, 4)]
    store = schedule(busy, idle, web, other, *tasks, a_waiting_task(web))
    assert placed(store, web) == {idle.id: 1}

    own = [a_task(web, 7, node_id=idle.id)]
    store = schedule(busy, idle, web, other, *tasks, *own, a_waiting_task(web))
    assert placed(store, web) == {idle.id: 1, busy.id: 1}


def test_a_burst_is_spread_evenly_in_one_pass() -> None:
    nodes, service = [a_node(f"n{i}") for i in range(10)], a_service()
    store = schedule(*nodes, service, *(a_waiting_task(service, i) for i in range(1, 101)))

    assert set(placed(store, service).values()) == {10}
    assert len(placed(store, service)) == 10


def test_filters_are_applied_only_to_the_top_ranked_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes, service = [a_node(f"n{i}") for i in range(100)], a_service()
    seen, passes = [], Pipeline.passes
    monkeypatch.setattr(Pipeline, "passes", lambda *arguments: seen.append(arguments) or passes(*arguments))

    store = schedule(*nodes, service, *(a_waiting_task(service, i) for i in (1, 2)))

    assert len(placed(store, service)) == 2
    assert len(seen) < 10


def test_the_same_state_is_always_scheduled_in_the_same_way() -> None:
    objects = [a_node(f"n{i}") for i in range(7)]
    service = a_service()
    tasks = [a_waiting_task(service, i) for i in range(1, 5)]

    first = placed(schedule(*objects, service, *tasks), service)
    second = placed(schedule(*reversed(objects), service, *reversed(tasks)), service)

    assert first == second


@pytest.mark.parametrize(
    ("objects", "message"),
    [
        ([], "no suitable node"),
        ([a_node(state=pb.NODE_STATE_DOWN)], "no suitable node (1 node not available for new tasks: down)"),
        (
            [a_node(state=pb.NODE_STATE_DOWN), a_node(availability=pb.NODE_AVAILABILITY_PAUSE)],
            "no suitable node (2 nodes not available for new tasks: down (1 node), paused (1 node))",
        ),
        (
            [a_node(memory=1), a_node(memory=1), a_node(availability=pb.NODE_AVAILABILITY_DRAIN)],
            "no suitable node (insufficient resources on 2 nodes: 1GiB of memory; "
            "1 node not available for new tasks: drained)",
        ),
        ([a_node(cpus=0.5)], "no suitable node (insufficient resources on 1 node: 1 CPU)"),
        (
            [a_node(cpus=0.5), a_node(cpus=0.5, memory=1)],
            "no suitable node (insufficient resources on 2 nodes: 1 CPU, 1GiB of memory (1 node))",
        ),
        (
            [a_node(labels={"zone": "west"})],
            "no suitable node (scheduling constraints not satisfied on 1 node: node.labels.zone != west)",
        ),
    ],
)
def test_a_task_that_fits_on_no_node_gets_the_reason_as_its_error(
    objects: list[pb.Node], message: str
) -> None:
    template = reserving(memory=GIB, cpus=1)
    template.placement.constraints.append("node.labels.zone != west")
    service = a_service(task_template=template)
    store = schedule(*objects, service, a_waiting_task(service))

    assert the_error(store, service) == message
    assert next(iter(store.view.tasks)).status.state == pb.TASK_STATE_PENDING


def test_the_pending_reason_names_only_the_unsatisfied_constraints() -> None:
    template = pb.TaskSpec()
    desired = ["node.role==worker", "node.labels.zone==east", "node.labels.disk == ssd"]
    template.placement.constraints.extend(desired)
    service = a_service(task_template=template)
    nodes = [a_node(labels={"zone": "east"}), a_node(labels={"zone": "west"})]
    store = schedule(*nodes, service, a_waiting_task(service))

    assert the_error(store, service) == (
        "no suitable node (scheduling constraints not satisfied on 2 nodes: "
        "node.labels.disk == ssd, node.labels.zone==east (1 node))"
    )


def test_the_pending_reason_is_written_only_once() -> None:
    service = a_service()
    store = schedule(service, a_waiting_task(service))

    assert placement_edits(Scheduler(), store) == []


def test_reservations_never_exceed_a_nodes_resources() -> None:
    service = a_service(task_template=reserving(memory=3 * GIB))
    node = a_node(memory=8 * GIB)
    store = schedule(node, service, *(a_waiting_task(service, i) for i in range(1, 6)))

    assert placed(store, service) == {node.id: 2}
    assert the_error(store, service) == "no suitable node (insufficient resources on 1 node: 3GiB of memory)"


def test_a_task_that_is_still_stopping_keeps_its_reservation() -> None:
    service = a_service(task_template=reserving(memory=5 * GIB))
    node = a_node(memory=8 * GIB)
    old = a_task(service, desired=pb.TASK_STATE_SHUTDOWN, node_id=node.id)
    store = schedule(node, service, old, a_waiting_task(service))

    assert the_error(store, service) == "no suitable node (insufficient resources on 1 node: 5GiB of memory)"


def test_an_ended_task_reserves_nothing() -> None:
    service = a_service(task_template=reserving(memory=5 * GIB))
    node = a_node(memory=8 * GIB)
    old = a_task(service, 1, pb.TASK_STATE_FAILED, pb.TASK_STATE_SHUTDOWN, node.id)
    store = schedule(node, service, old, a_waiting_task(service, 2))

    assert placed(store, service) == {node.id: 2}


def reserving_gpus(amount: int) -> pb.TaskSpec:
    spec = pb.TaskSpec()
    gpus = pb.DiscreteGenericResource(kind="gpu", value=amount)
    spec.resources.reservations.generic_resources.add(discrete=gpus)
    return spec


def with_gpus(*names: str) -> pb.Node:
    node = a_node()
    for name in names:
        gpu = pb.NamedGenericResource(kind="gpu", value=name)
        node.description.resources.generic_resources.add(named=gpu)
    return node


def gpus_of(store: Store, service: pb.Service) -> list[list[str | int]]:
    return [
        [each.named.value or each.discrete.value for each in task.assigned_generic_resources]
        for task in store.view.tasks.find("service", service.id)
    ]


def test_generic_resources_are_counted_by_kind() -> None:
    service, node = a_service(task_template=reserving_gpus(2)), with_gpus("one", "two", "three")
    store = schedule(node, service, a_waiting_task(service, 1), a_waiting_task(service, 2))

    assert placed(store, service) == {node.id: 1}
    assert the_error(store, service) == "no suitable node (insufficient resources on 1 node: 2 gpu)"


def test_a_task_that_reserves_zero_gpus_runs_on_any_node_and_gets_none() -> None:
    service = a_service(task_template=reserving_gpus(0))
    without, having = a_node(), with_gpus("one")
    store = schedule(without, having, service, a_waiting_task(service, 1), a_waiting_task(service, 2))

    assert placed(store, service) == {without.id: 1, having.id: 1}
    assert gpus_of(store, service) == [[], []]


def test_tasks_on_one_node_get_distinct_named_resources() -> None:
    service, node = a_service(task_template=reserving_gpus(2)), with_gpus("a", "b", "c", "d", "e", "f")
    ended = a_task(service, 1, pb.TASK_STATE_COMPLETE, pb.TASK_STATE_SHUTDOWN, node.id)
    running = a_task(service, 2, node_id=node.id)
    for task, name in ((ended, "a"), (running, "b")):
        task.assigned_generic_resources.add(named=pb.NamedGenericResource(kind="gpu", value=name))

    store = schedule(node, service, ended, running, a_waiting_task(service, 3), a_waiting_task(service, 4))

    assert gpus_of(store, service) == [["a"], ["b"], ["a", "c"], ["d", "e"]]


def test_discrete_resources_are_assigned_by_amount_until_they_run_out() -> None:
    service, node = a_service(task_template=reserving_gpus(2)), a_node()
    gpus = pb.DiscreteGenericResource(kind="gpu", value=5)
    node.description.resources.generic_resources.add(discrete=gpus)
    store = schedule(node, service, *(a_waiting_task(service, i) for i in (1, 2, 3)))

    assert gpus_of(store, service) == [[2], [2], []]


def test_the_nodes_engine_has_to_have_the_drivers_of_the_task() -> None:
    template = pb.TaskSpec(log_driver=pb.Driver(name="splunk"))
    options = pb.VolumeOptions(driver_config=pb.Driver(name="netshare"))
    template.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, volume_options=options)
    service, nodes = a_service(task_template=template), [a_node(f"n{i}") for i in range(4)]
    has = [["Volume netshare:latest", "Log splunk"], ["Volume netshare", "Log syslog"], ["Volume local"], []]
    for node, plugins in zip(nodes, has, strict=True):
        for plugin in plugins:
            kind, name = plugin.split()
            node.description.engine.plugins.add(type=kind, name=name)

    store = schedule(*nodes, service, *(a_waiting_task(service, i) for i in (1, 2)))

    # The last one says nothing of its plugins.
    assert placed(store, service) == {nodes[0].id: 1, nodes[3].id: 1}


def test_missing_plugins_are_named() -> None:
    service, node = a_service(task_template=pb.TaskSpec(log_driver=pb.Driver(name="splunk"))), a_node()
    node.description.engine.plugins.add(type="Log", name="syslog")
    store = schedule(node, service, a_waiting_task(service))

    assert the_error(store, service) == 'no suitable node (missing plugin on 1 node: log driver "splunk")'


def test_the_image_platform_must_match_the_nodes_platform() -> None:
    template = pb.TaskSpec(
        placement=pb.Placement(
            platforms=[
                pb.Platform(os="linux", architecture="aarch64"),
                pb.Platform(os="linux", architecture="amd64"),
            ]
        )
    )
    service, node = a_service(task_template=template), a_node()
    assert placed(schedule(node, service, a_waiting_task(service)), service) == {node.id: 1}

    del template.placement.platforms[1]
    other = a_service("other", task_template=template)
    store = schedule(node, other, a_waiting_task(other))
    assert the_error(store, other) == (
        "no suitable node (unsupported platform on 1 node: the image is for linux/arm64)"
    )


def test_a_host_port_is_used_once_per_node() -> None:
    service, nodes = a_service(), [a_node("a"), a_node("b")]
    endpoint = pb.Endpoint()
    endpoint.ports.add(target_port=80, published_port=8080, publish_mode=pb.PUBLISH_MODE_HOST)
    tasks = [a_waiting_task(service, i, endpoint=endpoint) for i in range(1, 4)]
    store = schedule(*nodes, service, *tasks)

    assert placed(store, service) == {n.id: 1 for n in nodes}
    assert the_error(store, service) == (
        "no suitable node (host-mode port already in use on 2 nodes: 8080/tcp)"
    )


@pytest.mark.parametrize(
    ("one", "other", "clashes"),
    [
        ("192.0.2.1", "192.0.2.2", False),
        ("192.0.2.1", "192.0.2.1", True),
        ("192.0.2.1", "", True),
        ("0.0.0.0", "192.0.2.1", True),
    ],
)
def test_a_host_port_is_used_once_on_each_address_of_a_node(one: str, other: str, clashes: bool) -> None:
    tasks = []
    for address in (one, other):
        endpoint = pb.Endpoint()
        endpoint.ports.add(published_port=8080, publish_mode=pb.PUBLISH_MODE_HOST, host_ip=address)
        tasks.append(a_waiting_task(a_service(), endpoint=endpoint))
    store = schedule(a_node(), *tasks)

    assert store.view.tasks.count("state", pb.TASK_STATE_ASSIGNED) == (1 if clashes else 2)


def test_a_task_on_an_overlay_waits_for_a_node_that_has_overlays() -> None:
    network = pb.NetworkAttachment(network=pb.Network(id="n1", spec=pb.NetworkSpec(name="front")))
    service = a_service()
    node = a_node()
    node.description.engine.without_overlays = "no root"

    attached = schedule(service, node, a_waiting_task(service, networks_attachments=[network]))
    network.network.spec.ingress = True
    published = schedule(service, node, a_waiting_task(service, networks_attachments=[network]))

    assert the_error(attached, service) == "no suitable node (no overlay networks on 1 node: no root)"
    assert placed(published, service) == {node.id: 1}


def test_max_replicas_per_node_is_enforced() -> None:
    template = pb.TaskSpec(placement=pb.Placement(max_replicas=2))
    service, nodes = a_service(task_template=template), [a_node("a"), a_node("b")]
    store = schedule(*nodes, service, *(a_waiting_task(service, i) for i in range(1, 6)))

    assert placed(store, service) == {n.id: 2 for n in nodes}
    assert the_error(store, service) == (
        "no suitable node (max replicas per node limit exceed on 2 nodes: at most 2)"
    )


def spreading(*descriptors: str) -> pb.TaskSpec:
    preferences = [pb.PlacementPreference(spread=pb.SpreadOver(spread_descriptor=d)) for d in descriptors]
    return pb.TaskSpec(placement=pb.Placement(preferences=preferences))


def test_tasks_are_spread_over_the_values_of_a_label() -> None:
    east = [a_node(f"e{i}", labels={"zone": "east"}) for i in range(4)]
    west = [a_node("w", labels={"zone": "west"})]
    service = a_service(task_template=spreading("node.labels.zone"))
    store = schedule(*east, *west, service, *(a_waiting_task(service, i) for i in range(1, 9)))

    counts = placed(store, service)
    assert counts[west[0].id] == 4
    assert {counts[n.id] for n in east} == {1}


def test_tasks_are_spread_over_nested_preferences() -> None:
    nodes = {
        (zone, rack): a_node(zone + rack, labels={"zone": zone})
        for zone in ("east", "west")
        for rack in ("1", "2")
    }
    for (_, rack), node in nodes.items():
        node.description.engine.labels["rack"] = rack
    service = a_service(task_template=spreading("node.labels.zone", "engine.labels.rack", "nonsense"))
    store = schedule(*nodes.values(), service, *(a_waiting_task(service, i) for i in range(1, 9)))

    assert set(placed(store, service).values()) == {2}


def test_a_full_preference_branch_leaves_its_share_of_tasks_to_the_other_branches() -> None:
    small = a_node("s", labels={"zone": "east"}, memory=GIB)
    large = a_node("l", labels={"zone": "west"}, memory=64 * GIB)
    template = spreading("node.labels.zone")
    template.resources.reservations.memory_bytes = GIB
    service = a_service(task_template=template)
    store = schedule(small, large, service, *(a_waiting_task(service, i) for i in range(1, 9)))

    assert placed(store, service) == {small.id: 1, large.id: 7}


def test_a_node_on_which_a_service_keeps_failing_is_avoided_for_a_while() -> None:
    service, bad, good = a_service(), a_node("bad"), a_node("good")
    failed = [a_task(service, i, pb.TASK_STATE_FAILED, pb.TASK_STATE_SHUTDOWN, bad.id) for i in range(1, 6)]
    others = [a_task(service, i, node_id=good.id) for i in range(10, 13)]
    store = make_store(service, bad, good, *failed, *others, a_waiting_task(service, 20))

    now_or_never(store.batch(placement_edits(Scheduler(), store)))
    assert placed(store, service)[good.id] == 4

    store = make_store(service, bad, good, *failed, *others, a_waiting_task(service, 20))
    later = NOW + timedelta(minutes=6)
    now_or_never(store.batch(placement_edits(Scheduler(), store, later)))
    assert placed(store, service)[good.id] == 3


def test_a_burst_of_many_services_is_placed_in_steps() -> None:
    services = [a_service(f"s{i}") for i in range(3)]
    store = make_store(a_node(), *services, *map(a_waiting_task, services))

    steps = [edit is None for edit in Scheduler().plan(store.view, KEY, NOW).gradual]

    assert steps[-6:] == [False, True] * 3


def test_an_uncommitted_plan_reserves_no_resources() -> None:
    service = a_service(task_template=reserving(memory=5 * GIB))
    store = make_store(a_node(memory=8 * GIB), service, a_waiting_task(service))
    scheduler = Scheduler()

    placement_edits(scheduler, store)
    now_or_never(store.batch(placement_edits(scheduler, store)))

    assert sum(placed(store, service).values()) == 1


def test_a_task_is_not_assigned_to_a_node_that_changed_since_the_plan() -> None:
    node, service = a_node(), a_service()
    store = make_store(node, service, a_waiting_task(service))
    edits = placement_edits(Scheduler(), store)

    def drain(tx: Any) -> None:
        changed = pb.Node()
        changed.CopyFrom(store.view.nodes.get(node.id) or node)
        changed.spec.availability = pb.NODE_AVAILABILITY_DRAIN
        tx.update(changed)

    now_or_never(store.update(drain))
    now_or_never(store.batch(edits))

    assert placed(store, service) == {}


def test_node_accounts_are_reused_and_updated_when_a_task_stops() -> None:
    nodes, service = [a_node("a"), a_node("b")], a_service()
    task = a_task(service, node_id=nodes[0].id)
    store = make_store(*nodes, service, task)
    node_set = NodeSet()
    list(node_set.refresh(store.view))
    before = dict(node_set.accounts)
    assert before[nodes[0].id].tasks == 1

    def stop(tx: Any) -> None:
        changed = pb.Task()
        changed.CopyFrom(store.view.tasks.get(task.id) or task)
        changed.desired_state = pb.TASK_STATE_SHUTDOWN
        tx.update(changed)

    now_or_never(store.update(stop))
    list(node_set.refresh(store.view))

    assert node_set.accounts == before
    assert before[nodes[0].id].tasks == 0


def test_a_pending_task_is_placed_when_resources_are_freed() -> None:
    service = a_service("web", replicas=2, task_template=reserving(memory=5 * GIB))
    first, second = a_node("a", memory=8 * GIB), a_node("b", memory=8 * GIB)
    with Cluster(first, service) as cluster:
        cluster.run(1)
        assert len(cluster.running()) == 1

        cluster.add(second)
        cluster.run(1)

        assert len(cluster.running()) == 2


def test_a_task_whose_node_was_removed_before_it_was_confirmed_waits_quietly() -> None:
    service = a_service()
    store = schedule(service, a_waiting_task(service, node_id="gone"))

    (task,) = store.view.tasks
    assert task.status.state == pb.TASK_STATE_PENDING
    assert task.status.err == ""


def test_tasks_are_spread_over_node_attributes_other_than_labels() -> None:
    manager, workers = a_node("m", role=pb.NODE_ROLE_MANAGER), [a_node(f"w{i}") for i in range(3)]
    service = a_service(task_template=spreading("node.role"))
    store = schedule(manager, *workers, service, *(a_waiting_task(service, i) for i in range(1, 9)))

    assert placed(store, service)[manager.id] == 4


def a_full_node() -> pb.Node:
    node = a_node()
    node.description.disk.nearly_full = True
    return node


@pytest.mark.parametrize("spread", [[], ["node.id"]])
def test_a_nearly_full_node_gets_tasks_only_when_the_others_have_no_room(spread: list[str]) -> None:
    full, other, service = a_full_node(), a_node(), a_service()
    template = service.spec.task_template
    template.placement.max_replicas = 3
    for descriptor in spread:
        template.placement.preferences.add().spread.spread_descriptor = descriptor

    store = schedule(full, other, service, *(a_waiting_task(service, slot=n) for n in range(1, 5)))

    assert placed(store, service) == {other.id: 3, full.id: 1}


def test_a_nearly_full_node_is_not_avoided_by_tasks_whose_volume_it_has() -> None:
    full, other, service = a_full_node(), a_node(), a_service()
    full.description.volumes.names.append("data")
    service.spec.task_template.container_spec.mounts.add(
        type=pb.MOUNT_TYPE_VOLUME, source="data", target="/d"
    )

    store = schedule(full, other, service, *(a_waiting_task(service, slot=n) for n in (1, 2)))

    assert placed(store, service) == {other.id: 1, full.id: 1}


@pytest.mark.parametrize(
    ("reports", "state", "expected"),
    [
        ({0: [2], 1: [2]}, pb.NODE_STATE_READY, [3, 3, 0]),
        ({2: [0, 1]}, pb.NODE_STATE_READY, [3, 3, 0]),
        # Nobody knows which of the two ends is at fault.
        ({0: [2], 2: [0]}, pb.NODE_STATE_READY, [2, 2, 2]),
        # The last report of a node that is down says nothing about the others.
        ({2: [0], 1: [0]}, pb.NODE_STATE_DOWN, [3, 3, 0]),
    ],
)
def test_new_tasks_avoid_a_node_that_the_others_cannot_reach(reports, state, expected) -> None:
    nodes, service = [a_node() for _ in range(3)], a_service()
    nodes[2].status.state = state
    for reporter, others in reports.items():
        nodes[reporter].description.broken_paths.extend(pb.BrokenPath(node_id=nodes[n].id) for n in others)

    store = schedule(*nodes, service, *(a_waiting_task(service, slot=n) for n in range(1, 7)))

    assert [placed(store, service).get(node.id, 0) for node in nodes] == expected


def test_the_host_ports_of_deleted_tasks_are_freed_on_their_node() -> None:
    node, service = a_node(), a_service()
    account = NodeInfo(node, [])

    for port in range(8000, 8010):
        task = a_task(service, node_id=node.id)
        task.endpoint.ports.add(publish_mode=pb.PUBLISH_MODE_HOST, published_port=port)
        account.update([task])

    assert [port for _, port in account._host_ports] == [8009]
