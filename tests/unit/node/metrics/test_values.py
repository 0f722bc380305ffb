"""What the collectors make of a cluster's state."""

from collections import Counter
from collections.abc import Mapping
from typing import cast

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.network.dns.metrics import Counts
from swarmlet.network.traffic import AtAddress, Traffic
from swarmlet.network.virtual_services import BalancerFailed
from swarmlet.node.host.networks import NodeNetwork
from swarmlet.node.metrics import catalogue as c
from swarmlet.node.metrics.catalogue import Metric, Samples, all_metrics
from swarmlet.node.metrics.exposition import exposition
from swarmlet.node.metrics.managers import collect_cluster
from swarmlet.node.metrics.values import collect_network, collect_tasks, collect_traffic
from swarmlet.runtime.base import Usage
from swarmlet.store.store import Store
from swarmlet.util.histogram import Histogram
from tests.builders import a_job, a_node, a_service, a_task, make_store
from tests.unit.manager.dispatcher.fakes import leading


async def told(store: Store) -> Samples:
    samples = Samples()
    async with leading(store) as dispatcher:
        await collect_cluster(samples, store.view, dispatcher)
    return samples


def by_label(samples: Samples, metric: Metric) -> Mapping[str, float | Histogram]:
    """Without what is zero."""
    return {" ".join(labels): value for labels, value in samples.values[metric].items() if value}


async def test_desired_and_running_replicas_are_exported_per_service() -> None:
    web = a_service("web", replicas=3)
    samples = await told(make_store(web, a_task(web, 1), a_task(web, 2, pb.TASK_STATE_PENDING)))

    assert by_label(samples, c.SERVICE_DESIRED) == {"web": 3}
    assert by_label(samples, c.SERVICE_RUNNING) == {"web": 1}
    assert by_label(samples, c.TASKS) == {"running": 1, "pending": 1}


async def test_a_completed_job_exports_no_desired_replicas() -> None:
    job = a_job("backup")
    done = a_task(job, 1, pb.TASK_STATE_COMPLETE, pb.TASK_STATE_COMPLETE)
    done.job_iteration.index = job.job_status.job_iteration.index

    samples = await told(make_store(job, done))

    assert by_label(samples, c.SERVICE_DESIRED) == {}


async def test_a_paused_rollout_is_exported_with_its_service_name() -> None:
    web = a_service("web")
    web.update_status.state = pb.UPDATE_STATE_ROLLBACK_PAUSED

    samples = await told(make_store(web, a_service("quiet")))

    assert by_label(samples, c.SERVICE_UPDATE) == {"web rollback_paused": 1}


async def test_pending_tasks_are_counted_by_reason() -> None:
    web = a_service("web")
    waiting = [a_task(web, n, pb.TASK_STATE_PENDING) for n in range(1, 4)]
    waiting[0].status.err, waiting[0].status.pending_reason = "no suitable node", "resources"

    samples = await told(make_store(web, *waiting))

    assert by_label(samples, c.TASKS_PENDING) == {"not_yet": 2, "resources": 1}


async def test_node_up_is_exported_with_the_id_and_name_of_each_node() -> None:
    lost = a_node("lost", id="n1", state=pb.NODE_STATE_DOWN)

    samples = await told(make_store(lost, a_node("here", id="n2")))

    assert samples.values[c.NODE_UP] == {("n1", "lost"): False, ("n2", "here"): True}


class Repaired:
    """A node's networks."""

    def repairs(self) -> Mapping[str, int]:
        return Counter(fdb=3)

    def metrics(self) -> tuple[Counts, Histogram]:
        return Counts(answered=5, failed=1), Histogram()


def test_repair_counters_are_exported_by_kind_and_start_at_zero() -> None:
    samples = Samples()
    collect_network(samples, cast(NodeNetwork, Repaired()))

    text = exposition(samples).decode()

    assert 'swarmlet_network_repairs_total{kind="fdb"} 3.0' in text
    assert 'swarmlet_network_repairs_total{kind="service"} 0.0' in text
    assert 'swarmlet_dns_queries_total{outcome="answered"} 5.0' in text


class Publishing:
    """A node's networks."""

    def __init__(self, *responses: Mapping[tuple[str, str], Traffic] | SwarmletError) -> None:
        self._answers = iter(responses)

    async def traffic(self) -> Mapping[tuple[str, str], Traffic]:
        response = next(self._answers)
        if isinstance(response, SwarmletError):
            raise response
        return response


async def test_traffic_is_exported_by_port_and_network_and_omitted_on_a_kernel_error() -> None:
    counted_there = {
        ("web", "80/tcp"): Traffic(1, 2, 3, 4, 5),
        AtAddress("web", "front"): Traffic(10, 20, 30, 40, 50),
    }
    network = Publishing(counted_there, BalancerFailed("no answer"))
    sheets = Samples(), Samples()
    for samples in sheets:
        await collect_traffic(samples, cast(NodeNetwork, network))

    counted = {metric.name: value for metric, value in sheets[0].values.items()}
    assert counted == {
        f"swarmlet_{what}_{name}_total": {("web", where): value * times}
        for what, where, times in (("published_port", "80/tcp", 1), ("virtual_ip", "front", 10))
        for name, value in (
            ("connections", 1),
            ("receive_packets", 2),
            ("receive_bytes", 3),
            ("transmit_packets", 4),
            ("transmit_bytes", 5),
        )
    }
    assert not sheets[1].values


def test_task_usage_is_labelled_with_service_task_name_and_id() -> None:
    web, samples = a_service("web"), Samples()

    collect_tasks(samples, [(a_task(web, 2, id="t1"), Usage(1.5, 100, 200, 1, received_bytes=7))])

    assert samples.values[c.TASK_CPU] == {("web", "web.2", "t1"): 1.5}
    assert samples.values[c.TASK_RECEIVED] == {("web", "web.2", "t1"): 7}


def test_a_histogram_is_exported_in_the_prometheus_format() -> None:
    sizes = Histogram((1.0, 10.0))
    for value in (1, 2, 3, 50):
        sizes.observe(value)
    samples = Samples()
    samples.add(c.STATUS_BATCH, sizes)

    lines = exposition(samples).decode().splitlines()

    assert [line.partition("_tasks")[2] for line in lines if line.startswith(c.STATUS_BATCH.name)] == [
        '_bucket{le="1.0"} 1.0',
        '_bucket{le="10.0"} 3.0',
        '_bucket{le="+Inf"} 4.0',
        "_count 4.0",
        "_sum 56.0",
    ]


def test_metric_names_are_unique() -> None:
    names = [metric.name for metric in all_metrics()]

    assert len(set(names)) == len(names) > 30
