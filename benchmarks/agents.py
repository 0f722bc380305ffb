"""Runs many real agents in one process, for `scale`. An argument gives their number.

They are real but for their runtime, whose tasks are timers. Each has a certificate of its own.
"""

import asyncio
import json
import logging
import math
import random
import sys
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from time import monotonic

import structlog

from swarmlet.agent.agent import Agent
from swarmlet.agent.link import LinkSession, ManagerLink
from swarmlet.agent.manager_client import ManagerClient
from swarmlet.api import pb
from swarmlet.backups.dump_pipe import pipe_dump
from swarmlet.ca.identity import Identity, new_key_and_csr
from swarmlet.ca.root import MANAGER_NAME, RootCA
from swarmlet.https.agent.routers import Routers
from swarmlet.node.process.eventloop import run
from swarmlet.transport.bootstrap import AGENT_PROTOCOL
from swarmlet.transport.dialer import Dialer
from swarmlet.transport.grpc_credentials import channel
from tests.simulated import MemoryJournal, NoProxy, SimulatedRuntime

CLUSTER = "scale"
START_SECONDS = 1.0
"""Machines do not start in step, so neither do their heartbeats."""


def now() -> datetime:
    return datetime.now(UTC)


def node_names(count: int) -> list[str]:
    return [f"node{number:04}" for number in range(count)]


@dataclass(frozen=True)
class Credentials:
    """What the agents' certificates are made of."""

    addresses: list[str]
    """Of the managers."""
    dials: bool
    """Whether sessions have connections of their own; agents of the first release only know gRPC."""
    certificate_pem: str
    private_key_pem: str


class TimedLink(ManagerClient):
    """Notes the longest time between two messages that the agent sends."""

    silence_seconds = 0.0
    sent_at = math.inf

    @asynccontextmanager
    async def session(self) -> AsyncGenerator[LinkSession]:
        async with super().session() as session:
            yield _TimedSession(session, self)


class _TimedSession:
    def __init__(self, session: LinkSession, link: TimedLink) -> None:
        self._session, self._link = session, link
        self.transport = session.transport

    async def send(self, message: pb.AgentMessage) -> None:
        # First, because a message to a session that has ended does not end the silence.
        await self._session.send(message)
        self._link.silence_seconds = max(self._link.silence_seconds, monotonic() - self._link.sent_at)
        self._link.sent_at = monotonic()

    def __aiter__(self) -> AsyncIterator[pb.ManagerMessage]:
        return aiter(self._session)


class Nodes:
    """Makes agents that speak to the leader as nodes do."""

    def __init__(self, credentials: Credentials) -> None:
        self._addresses = credentials.addresses
        self._dials = credentials.dials
        self._root = RootCA(credentials.certificate_pem.encode(), credentials.private_key_pem.encode())
        # One key for all: making them would take longer than the rest.
        self._key, self._csr = new_key_and_csr()

    def link(self, node_id: str) -> TimedLink:
        certificate = self._root.sign(
            self._csr, node_id=node_id, role=pb.NODE_ROLE_WORKER, cluster_id=CLUSTER, now=now()
        )
        identity = Identity.from_pem(
            certificate_pem=certificate, key_pem=self._key, root_pem=self._root.certificate_pem
        )
        return TimedLink(
            self._addresses,
            channel=lambda address: channel(address, identity, target=MANAGER_NAME),
            dial=Dialer(lambda: identity, AGENT_PROTOCOL) if self._dials else None,
            rng=random.Random(node_id),
        )


class Runtime(SimulatedRuntime):
    """Reports another runtime's name, because only nodes with "docker" get overlays."""

    def __init__(self, node_id: str, name: str) -> None:
        super().__init__(node_id)
        self.name = name


def an_agent(node_id: str, link: ManagerLink, runtime: str) -> Agent:
    simulated = Runtime(node_id, runtime)
    return Agent(
        node_id=node_id,
        runtime=simulated,
        measure_memory=simulated.measure_memory,
        link=link,
        network=NoProxy(),
        now=now,
        rng=random.Random(node_id),
        boot_id=node_id,
        address="127.0.0.1",
        hooks=Routers(),
        pipe_output=pipe_dump,
        journal=MemoryJournal(),
    )


async def _main(names: list[str], runtime: str, credentials: Credentials) -> None:
    nodes = Nodes(credentials)
    agents, links = [], {}
    for name in names:
        links[name] = nodes.link(name)
        agents.append(asyncio.create_task(an_agent(name, links[name], runtime).run()))
        await asyncio.sleep(START_SECONDS / len(names))
    # Each line asks for the silences since the previous one. The leader's process ends this one.
    while await asyncio.to_thread(sys.stdin.readline):
        for name, link in links.items():
            print(name, max(link.silence_seconds, monotonic() - link.sent_at))
            link.silence_seconds = 0.0
        print(flush=True)


if __name__ == "__main__":
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    _, _count, _leader, _runtime, _credentials = sys.argv
    run(_main([_leader, *node_names(int(_count))], _runtime, Credentials(**json.loads(_credentials))))
