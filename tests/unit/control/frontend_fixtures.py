"""A manager's door in front of fakes: its own state, and other managers that may lead."""

from __future__ import annotations

import random
from collections.abc import Callable

from swarmlet.api import pb
from swarmlet.control.serving.forwarding import ForwardingControl
from tests.unit.control.fakes import ControlFixture, FakeConsensus, a_spec, make_fixture

MEMBERS = ["one", "two", "three"]


class Memory:
    """A stub without a network: calls a Control in the same process."""

    def __init__(self, control: object) -> None:
        self._control = control

    def __getattr__(self, name: str) -> Callable[..., object]:
        local = "".join("_" + c.lower() if c.isupper() else c for c in name).removeprefix("_")

        def method(request: object, *, timeout: float | None = None, metadata: object = ()) -> object:
            return getattr(self._control, local)(request)

        return method


class Front:
    """Manager "one" with its own state, and who answers under the other managers' names."""

    def __init__(self, own: ControlFixture) -> None:
        self.own = own
        self.others: dict[str, object] = {}
        self.consensus = own.consensus
        self.door = ForwardingControl(
            own.control, consensus=own.consensus, connect=self._connect, rng=random.Random("front")
        )

    def _connect(self, leader: pb.RaftMember) -> object:
        return self.others[leader.node_id]

    async def create(self, name: str = "web", operation_id: str = "") -> pb.CreateServiceResponse:
        return await self.door.create_service(
            pb.CreateServiceRequest(spec=a_spec(name), operation_id=operation_id)
        )


def a_front(*objects: pb.Service | pb.Node | pb.Task, leader: str | None = "two") -> Front:
    front = Front(make_fixture(*objects, consensus=FakeConsensus("one", MEMBERS)))
    front.consensus.elect(leader)
    return front


def a_leader(front: Front, name: str = "two") -> ControlFixture:
    fixture = make_fixture(consensus=FakeConsensus(name, MEMBERS))
    front.others[name] = Memory(fixture.control)
    return fixture
