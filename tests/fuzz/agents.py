"""What an agent says in its session, with the certificate of a node of the cluster.

A real dispatcher upon a real store, one hostile agent and one honest one. Afterwards the
honest one must still be served, the store be in order, every task in a state that
there is and of a size that a cluster can carry, and every controller able to plan.

The input: pieces, each an AgentMessage; one that begins with `L` is a LogBatch.
"""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from contextlib import aclosing

from google.protobuf.message import DecodeError

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.manager.calls.logbroker import LogBroker
from swarmlet.manager.dispatcher.dispatcher import Dispatcher
from swarmlet.manager.dispatcher.transports.grpc_session import hold_session
from swarmlet.store.store import Store
from swarmlet.store.verify import violations
from tests.builders import NOW, a_cluster, a_node, a_service, a_task, make_store
from tests.fuzz.control_requests import plan_all
from tests.fuzz.mutate import mutate_bytes, mutate_encoded, mutate_pieces, pack, unpack
from tests.fuzz.target import Defect, require
from tests.sim.harness.world.clock import run_virtually
from tests.unit.manager.dispatcher.fakes import FakeAgent, leading

HOSTILE, HONEST = "two", "one"
LOGS = b"L"
OBJECT_BYTES_MAX = 300_000


class AgentMessages:
    about = "messages of an agent in its session, and the lines of its tasks"

    def seeds(self) -> list[bytes]:
        hello = pb.Hello(description=a_node("beta", id=HOSTILE).description, boot_id="b")
        greeting = pb.AgentMessage(hello=hello).SerializeToString()
        report = pb.StatusReport(sequence=1)
        for state in (pb.TASK_STATE_RUNNING, pb.TASK_STATE_FAILED, pb.TASK_STATE_SHUTDOWN):
            update = report.updates.add(task_id="task-2", status=pb.TaskStatus(state=state, message="m"))
            update.status.timestamp.GetCurrentTime()
            update.status.container_status.container_id = "c"
            update.status.endpoint_addresses.add(target_port=80, address="127.0.0.9", port=80)
        reported = pb.AgentMessage(status_report=report).SerializeToString()
        applied = pb.AgentMessage(applied=pb.AssignmentsApplied(version=1)).SerializeToString()
        described = pb.AgentMessage(description=hello.description).SerializeToString()
        heartbeat = pb.AgentMessage(heartbeat=pb.Heartbeat()).SerializeToString()
        batch = pb.LogBatch(subscription_id="x", lines=[pb.LogLine(data=b"text")], last=True)
        return [
            pack([greeting, reported, applied, heartbeat]),
            pack([greeting, described, heartbeat, applied, reported]),
            pack([greeting, greeting]),
            pack([reported]),
            pack([greeting, LOGS + batch.SerializeToString(), reported]),
        ]

    def mutate(self, data: bytes, rng: random.Random) -> bytes:
        return mutate_pieces(data, rng, _mutate_piece)

    def check(self, data: bytes) -> None:
        pieces = unpack(data)
        run_virtually(lambda: _story(pieces))

    def close(self) -> None:
        pass


def _mutate_piece(piece: bytes, rng: random.Random) -> bytes:
    if rng.random() < 0.02:
        return mutate_bytes(piece, rng)
    if piece.startswith(LOGS):
        return LOGS + mutate_encoded(piece[1:], pb.LogBatch, rng)
    return mutate_encoded(piece, pb.AgentMessage, rng)


async def _story(pieces: list[bytes]) -> None:
    web = a_service("web", replicas=2, id="service-web")
    store = make_store(
        a_cluster(),
        a_node("alpha", id=HONEST),
        a_node("beta", id=HOSTILE),
        web,
        a_task(web, slot=1, node_id=HONEST, id="task-1", state=pb.TASK_STATE_STARTING),
        a_task(web, slot=2, node_id=HOSTILE, id="task-2", state=pb.TASK_STATE_STARTING),
    )
    async with leading(store) as dispatcher:
        broker = LogBroker(store, dispatcher.sessions, now=lambda: NOW, rng=random.Random(2))
        await _be_hostile(dispatcher, broker, pieces)
        _check(store)
        await _be_honest(dispatcher)
        await plan_all(store)
    _check(store)


async def _be_hostile(dispatcher: Dispatcher, broker: LogBroker, pieces: list[bytes]) -> None:
    output: list[pb.AgentMessage] = []
    batches: list[pb.LogBatch] = []
    for piece in pieces:
        with contextlib.suppress(DecodeError):
            if piece.startswith(LOGS):
                batches.append(pb.LogBatch.FromString(piece[1:]))
            else:
                output.append(pb.AgentMessage.FromString(piece))
    await asyncio.gather(_listen(dispatcher, output), _publish(broker, batches))


async def _listen(dispatcher: Dispatcher, output: list[pb.AgentMessage]) -> None:
    async def incoming() -> AsyncIterator[pb.AgentMessage]:
        for message in output:
            yield message
            await asyncio.sleep(0.05)

    responses = 0
    try:
        async with (
            asyncio.timeout(60),
            aclosing(hold_session(dispatcher, HOSTILE, "127.0.0.2", incoming())) as reported,
        ):
            async for message in reported:
                message.SerializeToString()
                responses += 1
                require(responses < 500, "an agent is told things without end")
    except SwarmletError:
        return


async def _publish(broker: LogBroker, batches: list[pb.LogBatch]) -> None:
    async def lines() -> AsyncIterator[pb.LogBatch]:
        for batch in batches:
            yield batch

    with contextlib.suppress(SwarmletError):
        await broker.publish(HOSTILE, lines())


async def _be_honest(dispatcher: Dispatcher) -> None:
    agent = FakeAgent(dispatcher, HONEST)
    try:
        await agent.connect()
        agent.report("task-1", pb.TASK_STATE_RUNNING, sequence=7)
        await agent.until(lambda: 7 in agent.confirmations or agent.error is not None)
    except TimeoutError:
        raise Defect("an honest agent is no longer served") from None
    finally:
        await agent.close()
    if agent.error is not None:
        raise agent.error


def _check(store: Store) -> None:
    found = list(violations(store.view, store.applied_index))
    require(not found, f"the store is not in order: {found[:3]}")
    for task in store.view.tasks:
        require(task.status.state in pb.TaskState.values(), f"a task in state {task.status.state}")
        require(task.ByteSize() < OBJECT_BYTES_MAX, f"a task of {task.ByteSize()} bytes")
    for node in store.view.nodes:
        require(node.ByteSize() < OBJECT_BYTES_MAX, f"a node of {node.ByteSize()} bytes")
        require(0 <= node.description.resources.nano_cpus < 2**62, "a node with no number of processors")
        require(0 <= node.description.resources.memory_bytes < 2**62, "a node with no amount of memory")
