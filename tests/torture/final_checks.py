"""Everything is healed: what must be so now, and what must have been so all the time."""

import asyncio
import random
import re
import signal
from collections import defaultdict
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from time import monotonic

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.api.taskstate import is_running
from swarmlet.api.wire import STALE_METADATA
from swarmlet.lab import processes
from swarmlet.lab.client import NodeClient, result_or_raise
from swarmlet.node.state.check import examine
from tests.torture.clients import Client
from tests.torture.rig import Rig

STEADY_REPLICAS = 3
_STEADY_COMMAND = ("sleep", "86399")
_POLL_SECONDS = 0.2
_STOP_TIMEOUT_SECONDS = 20.0
_LEADS = re.compile(r"this manager leads.*\bterm=(\d+)")
_SGR = re.compile(r"\x1b\[[0-9;]*m")
_READ_TIMEOUT_SECONDS = 5.0


async def create_steady_service(rig: Rig) -> None:
    """A service that must be running at the end, whatever happens to its nodes."""
    spec = pb.ServiceSpec(name="steady")
    container = spec.task_template.container_spec
    container.image = "none"
    container.args.extend(_STEADY_COMMAND)
    container.stop_grace_period_ns = 10**9
    spec.task_template.restart_policy.delay_ns = 0
    spec.mode.replicated.replicas = STEADY_REPLICAS
    async with rig.lab.connect(rig.managers[0]) as client:
        await result_or_raise(client.control.CreateService(pb.CreateServiceRequest(spec=spec), timeout=10.0))


async def reckon(rig: Rig) -> None:
    """Clients have ended, all nodes run and are whole. Stops the cluster in the end."""
    deadline = monotonic() + rig.calm_seconds
    try:
        await rig.lab.wait_ready(rig.nodes, timeout=rig.calm_seconds)
    except SwarmletError as error:
        late = [name for name in rig.nodes if name in error.message]
        logs = "".join(f"\n {name}:{rig.log_end(name)}" for name in late)
        rig.violation(f"after everything was healed: {error.message}{logs}")
    await _check_steady_service(rig, deadline)
    await check_registers(rig)
    await _check_managers_hold_the_same(rig)
    check_terms(rig)
    await _stop_and_examine(rig)


async def check_registers(rig: Rig) -> None:
    """Reads every register through every manager, then judges all that was ever told."""
    registers = sorted({o.register for o in rig.history.operations})
    final: dict[str, int] = {}
    for name in rig.managers:
        reader = Client(
            f"last reader of {name}",
            [rig.lab.layout.node(name)],
            registers,
            history=rig.history,
            progress=rig.progress,
            rng=random.Random(0),
        )
        try:
            async with asyncio.timeout(rig.calm_seconds):
                for register in registers:
                    service = await _insisted(reader, register, name)
                    final[register] = min(service.version.index, final.get(register, service.version.index))
        except TimeoutError:
            rig.violation(f"{name} does not answer reads in the end:{rig.log_end(name)}")
        finally:
            await reader.close()
    for operation in rig.history.lost(final):
        rig.violation(f"lost although acknowledged: {operation}")
    for text in await asyncio.to_thread(lambda: list(rig.history.violations())):
        rig.violation(text)


async def _insisted(reader: Client, register: str, manager: str) -> pb.Service:
    while True:
        if (service := await reader.read(register, manager)) is not None:
            return service
        await asyncio.sleep(_POLL_SECONDS)


async def _check_steady_service(rig: Rig, deadline: float) -> None:
    while True:
        late = ""
        try:
            async with rig.lab.connect(rig.managers[0]) as client:
                tasks = await client.tasks(timeout=_READ_TIMEOUT_SECONDS, service="steady")
            running = sum(is_running(task) for task in tasks)
            up = len(await asyncio.to_thread(_steady_processes, rig))
            if (running, up) != (STEADY_REPLICAS, STEADY_REPLICAS):
                late = f"{running} tasks run as the managers see it, {up} processes are there"
        except SwarmletError as error:
            late = error.message
        if not late:
            return
        if monotonic() > deadline:
            rig.violation(f"the service of {STEADY_REPLICAS} replicas has not converged: {late}")
            return
        await asyncio.sleep(_POLL_SECONDS)


def _steady_processes(rig: Rig) -> list[int]:
    program, seconds = (word.encode() for word in _STEADY_COMMAND)
    found = []
    for pid in frozenset[int]().union(*(rig.lab.pids(name) for name in rig.nodes)):
        try:
            words = Path("/proc", str(pid), "cmdline").read_bytes().split(b"\0")
        except OSError:
            continue
        if words[0].rpartition(b"/")[2] == program and words[1:2] == [seconds]:
            found.append(pid)
    return found


async def _check_managers_hold_the_same(rig: Rig) -> None:
    """By what each answers from its own state; followers hear of the last commit with the next message."""
    deadline = monotonic() + rig.calm_seconds
    while True:
        held, silent = {}, ""
        try:
            for name in rig.managers:
                async with rig.lab.connect(name) as client:
                    held[name] = await _held(client)
        except SwarmletError as error:
            held, silent = {}, error.message
        if len(held) == len(rig.managers) and len(set(held.values())) == 1:
            return
        if monotonic() > deadline and not held:
            rig.violation(f"not every manager says what it holds: {silent}")
            return
        if monotonic() > deadline:
            differing = frozenset[tuple[str, str, bytes]]().union(*held.values())
            common = frozenset.intersection(*held.values()) if held else differing
            what = sorted({(kind, key) for kind, key, _ in differing - common})
            rig.violation(f"{', '.join(held)} do not hold the same in the end: {what[:6]}")
            return
        await asyncio.sleep(_POLL_SECONDS)


async def _held(client: NodeClient) -> frozenset[tuple[str, str, bytes]]:
    metadata = ((STALE_METADATA, "1"),)
    control, seconds = client.control, _READ_TIMEOUT_SECONDS
    services = await result_or_raise(
        control.ListServices(pb.ListServicesRequest(), timeout=seconds, metadata=metadata)
    )
    tasks = await result_or_raise(
        control.ListTasks(pb.ListTasksRequest(), timeout=seconds, metadata=metadata)
    )
    nodes = await result_or_raise(
        control.ListNodes(pb.ListNodesRequest(), timeout=seconds, metadata=metadata)
    )
    for node in nodes.nodes:
        # What the asked manager sees at this moment is in no table.
        node.ClearField("manager_status")
    return frozenset(
        (kind, value.id, value.SerializeToString(deterministic=True))
        for kind, values in (
            ("service", services.services),
            ("task", tasks.tasks),
            ("node", nodes.nodes),
        )
        for value in values
    )


def check_terms(rig: Rig) -> None:
    """As far as the logs tell."""
    leaders: dict[int, set[str]] = defaultdict(set)
    for name in rig.managers:
        for term in _terms_led(rig.lab.layout.node(name).log):
            leaders[term].add(name)
    for term, names in sorted(leaders.items()):
        if len(names) > 1:
            rig.violation(f"{' and '.join(sorted(names))} both led term {term}")
    rig.note(f"{len(leaders)} terms were led")


def _terms_led(log: Path) -> Iterator[int]:
    for match in _LEADS.finditer(_SGR.sub("", log.read_text(errors="replace"))):
        yield int(match[1])


async def _stop_and_examine(rig: Rig) -> None:
    """Every daemon ends when told to, and leaves a state directory with nothing wrong in it."""
    rig.expect_down(rig.nodes)
    pids = {name: rig.lab.daemon_pids(name) for name in rig.nodes}
    for name in rig.nodes:
        processes.send(pids[name], signal.SIGTERM)
    for name in rig.nodes:
        try:
            async with asyncio.timeout(_STOP_TIMEOUT_SECONDS):
                await asyncio.gather(*(processes.gone(pid) for pid in pids[name]))
        except TimeoutError:
            rig.violation(f"{name} does not stop when told to:{rig.log_end(name)}")
            continue
        for text in await asyncio.to_thread(_errors_in, rig.lab.layout.node(name).state_dir):
            rig.violation(f"system check of {name}: {text}")


def _errors_in(state_dir: Path) -> list[str]:
    return [finding.text for finding in examine(state_dir, datetime.now(UTC)) if finding.level == "error"]
