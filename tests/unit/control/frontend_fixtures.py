"""A manager's forwarding control API, with in-process stubs for the other managers."""

import random
from collections.abc import Callable

from swarmlet.api import pb
from swarmlet.control.serving.forwarding import ForwardingControl
from tests.unit.control.fakes import ControlFixture, FakeConsensus, a_spec, make_fixture

MEMBERS = ["one", "two", "three"]


class InProcessStub:
    """Replaces a gRPC stub by direct calls to a control API in the same process."""

    def __init__(self, control: object) -> None:
        self._control = control

    def __getattr__(self, name: str) -> Callable[..., object]:
        local = "".join("_" + c.lower() if c.isupper() else c for c in name).removeprefix("_")

        def method(request: object, *, timeout: float | None = None, metadata: object = ()) -> object:
            return getattr(self._control, local)(request)

        return method


class ManagerFixture:
    """Manager "one": its local state (`own`), its `forwarder`, and stubs of the `others` by node id."""

    def __init__(self, own: ControlFixture) -> None:
        self.own = own
        self.others: dict[str, object] = {}
        self.consensus = own.consensus
        self.forwarder = ForwardingControl(
            own.control, consensus=own.consensus, connect=self._connect, rng=random.Random("front")
        )

    def _connect(self, leader: pb.RaftMember) -> object:
        return self.others[leader.node_id]

    async def create(self, name: str = "web", operation_id: str = "") -> pb.CreateServiceResponse:
        return await self.forwarder.create_service(
            pb.CreateServiceRequest(spec=a_spec(name), operation_id=operation_id)
        )


def a_forwarding_manager(
    *objects: pb.Service | pb.Node | pb.Task, leader: str | None = "two"
) -> ManagerFixture:
    """Returns manager "one" of three, whose store holds `objects` and whose leader is `leader`."""
    manager = ManagerFixture(make_fixture(*objects, consensus=FakeConsensus("one", MEMBERS)))
    manager.consensus.elect(leader)
    return manager


def a_leader(manager: ManagerFixture, name: str = "two") -> ControlFixture:
    """Adds a leading manager with an empty store to `manager.others`, and returns its fixture."""
    fixture = make_fixture(consensus=FakeConsensus(name, MEMBERS))
    manager.others[name] = InProcessStub(fixture.control)
    return fixture
