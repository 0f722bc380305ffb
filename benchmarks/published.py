"""What changes of published services cost the leader when every node has to know them; for `scale`.

Some hundred services publish a port each, and some more are on an overlay. Then one with more
replicas is updated, a few at a time, and at last another leader tells all nodes everything.
"""

import asyncio
import json
from dataclasses import dataclass
from time import monotonic, process_time

import psutil

from benchmarks.harness import Report
from benchmarks.leader import Leader, until
from swarmlet.api import pb
from swarmlet.control.control import Control
from swarmlet.manager.dispatcher.dispatcher import Dispatcher
from tests.clusters.control import service_spec

FIRST_PORT = 10_000
UPDATED_REPLICAS = 50
AT_A_TIME = 5
MONITOR_SECONDS = 0.001
OVERLAY_SERVICES = 20
IDLE_SECONDS = 10.0
LATE_SECONDS_MAX = 0.050
CREATORS = 8
ELECTIONS = 9
SETTLE_SECONDS = 2.0


@dataclass(frozen=True)
class Targets:
    """For 1,000 nodes, and for five times as many."""

    told_seconds: float
    memory_mib: float
    update_cpu_seconds: float | None

    @classmethod
    def of(cls, nodes: int) -> Targets:
        return cls(3.0, 250.0, 5.0) if nodes < 2_000 else cls(10.0, 600.0, None)


async def measure(
    leader: Leader, control: Control, services: int, report: Report, *, with_updates: bool
) -> None:
    """All agents are there, with nothing to do."""
    targets = Targets.of(len(leader.dispatcher.sessions))
    overlay = await control.create_network(
        pb.CreateNetworkRequest(spec=pb.NetworkSpec(name="backend", attachable=False))
    )
    specs = [service_spec(f"published{n:03}", ["image:1"], replicas=1) for n in range(services)]
    for number, spec in enumerate(specs):
        spec.endpoint_spec.ports.add(published_port=FIRST_PORT + number, target_port=80)
    for number in range(OVERLAY_SERVICES):
        spec = service_spec(f"internal{number:03}", ["image:1"], replicas=5)
        spec.task_template.networks.add(target=overlay.network_id)
        specs.append(spec)
    updated = {
        "published replicas": _updated_spec("web"),
        "replicas on an overlay": _updated_spec("internal"),
    }
    updated["published replicas"].endpoint_spec.ports.add(published_port=80, target_port=80)
    updated["replicas on an overlay"].task_template.networks.add(target=overlay.network_id)
    specs.extend(updated.values())
    used, began = process_time(), monotonic()
    await _create(leader, control, specs)
    report.figure("all services run", monotonic() - began, unit="s")
    report.figure("all services run, processor time", process_time() - used, unit="s")
    for what, spec in updated.items() if with_updates else ():
        await _update(leader, control, what, spec, report, targets)
    await _lead_anew(leader, report, targets)
    memory_bytes = psutil.Process().memory_info().rss
    report.figure("memory of the leader", memory_bytes / (1 << 20), unit="MiB", at_most=targets.memory_mib)


async def idle(leader: Leader) -> float:
    """The share of a core that the leader uses when nothing happens."""
    with leader.clock.stopped():
        used, began = process_time(), monotonic()
        await asyncio.sleep(IDLE_SECONDS)
        return (process_time() - used) / (monotonic() - began)


async def judge_stops(nodes: asyncio.subprocess.Process, report: Report) -> None:
    """`nodes` are light ones."""
    assert nodes.stdin is not None and nodes.stdout is not None
    nodes.stdin.write(b"\n")
    counts = json.loads(await nodes.stdout.readline())
    report.figure("tasks stopped", counts["stopped"])
    report.figure("stopped before all nodes had confirmed", counts["stopped early"], at_most=0)
    report.figure("lost sessions", counts["lost sessions"])


def _is_known_everywhere(dispatcher: Dispatcher) -> bool:
    """Whether every READY node has applied the current endpoint table."""
    return not any(dispatcher.draining._unconfirmed(dispatcher.table.revision))


def _updated_spec(name: str) -> pb.ServiceSpec:
    return service_spec(
        name,
        ["image:1"],
        replicas=UPDATED_REPLICAS,
        parallelism=AT_A_TIME,
        monitor_seconds=MONITOR_SECONDS,
    )


async def _create(leader: Leader, control: Control, specs: list[pb.ServiceSpec]) -> None:
    waiting = list(specs)

    async def create_some() -> None:
        while waiting:
            await control.create_service(pb.CreateServiceRequest(spec=waiting.pop()))

    await asyncio.gather(*(create_some() for _ in range(CREATORS)))
    total = sum(spec.mode.replicated.replicas for spec in specs)
    tasks = leader.store.view.tasks
    await until(
        lambda: (
            tasks.count("state", pb.TASK_STATE_RUNNING) == total and _is_known_everywhere(leader.dispatcher)
        )
    )


async def _update(
    leader: Leader, control: Control, what: str, spec: pb.ServiceSpec, report: Report, targets: Targets
) -> None:
    service = leader.store.view.services.by_name(spec.name)
    assert service is not None
    spec.task_template.container_spec.image = "image:2"
    leader.clock.taken()
    used, began = process_time(), monotonic()
    await control.update_service(
        pb.UpdateServiceRequest(service_id=service.id, version=service.version.index, spec=spec)
    )

    def is_updated() -> bool:
        now = leader.store.view.services.get(service.id)
        return now is not None and now.update_status.state == pb.UPDATE_STATE_COMPLETED

    await until(is_updated)
    await until(lambda: _is_known_everywhere(leader.dispatcher), look_seconds=0.01)
    name = f"update of {UPDATED_REPLICAS} {what}"
    report.figure(name, monotonic() - began, unit="s")
    used = process_time() - used
    report.figure(f"{name}, processor time", used, unit="s", at_most=targets.update_cpu_seconds)
    _judge_clock(leader, report, name)


def _judge_clock(leader: Leader, report: Report, what: str) -> None:
    latest = max(leader.clock.taken()["own"])
    report.figure(f"{what}, latest heartbeat", latest * 1000, unit="ms", at_most=LATE_SECONDS_MAX * 1000)


async def _lead_anew(leader: Leader, report: Report, targets: Targets) -> None:
    leader.clock.taken()
    times, processor_times = [], []
    for _ in range(ELECTIONS):
        used, began = process_time(), monotonic()
        await leader.lead_anew()
        # It counts from when nobody is connected.
        await until(lambda: len(leader.dispatcher.sessions) > 0, look_seconds=0.01)
        await until(lambda: _is_known_everywhere(leader.dispatcher), look_seconds=0.01)
        times.append(monotonic() - began)
        processor_times.append(process_time() - used)
        await asyncio.sleep(SETTLE_SECONDS)
    report.spread("a new leader has told all nodes", times, worst=targets.told_seconds)
    report.spread("a new leader has told all nodes, processor time", processor_times)
    _judge_clock(leader, report, "a new leader has told all nodes")
