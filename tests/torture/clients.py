"""Clients of a tortured cluster: they read and write registers through every manager, and record it all.

One `Client` does one thing at a time, as a user would; several run at once on a few
registers, so that they meet. What an answer means for the outcome is decided here:
only a refusal that says so means that nothing was done.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from time import monotonic
from uuid import UUID

from swarmlet.api import pb
from swarmlet.api.errors import AlreadyExists, Conflict, NotFound, SwarmletError
from swarmlet.lab.client import NodeClient, result_or_raise
from swarmlet.lab.layout import NodeLayout
from tests.torture.history import History, Operation, Outcome

CALL_SECONDS = (1.0, 5.0)
PAUSE_SECONDS = 0.02
ATTEMPTS_MAX = 4
VALUE_LABEL = "value"


@dataclass
class Progress:
    """What all clients together have been told."""

    acknowledged_at: list[float] = field(default_factory=list)
    """By the monotonic clock, when each acknowledged write was asked."""
    told: asyncio.Event = field(default_factory=asyncio.Event)

    async def write_asked_after(self, moment: float) -> None:
        """Returns when a write was acknowledged that was asked after `moment`."""
        while not self.acknowledged_at or max(self.acknowledged_at[-64:]) < moment:
            self.told.clear()
            await self.told.wait()


class Client:
    def __init__(
        self,
        name: str,
        managers: Sequence[NodeLayout],
        registers: Sequence[str],
        *,
        history: History,
        progress: Progress,
        rng: random.Random,
    ) -> None:
        self.name = name
        self._registers = registers
        self._connections = {node.name: NodeClient(node.socket) for node in managers}
        self._history = history
        self._progress = progress
        self._rng = rng
        self._serial = 0

    async def run(self, stop: asyncio.Event) -> None:
        try:
            while not stop.is_set():
                register = self._rng.choice(self._registers)
                service = await self.read(register, self._rng.choice(list(self._connections)))
                if service is not None and self._rng.random() < 0.7:
                    await self._write(register, service)
                await asyncio.sleep(self._rng.uniform(0, 2 * PAUSE_SECONDS))
        finally:
            await self.close()

    async def close(self) -> None:
        for connection in self._connections.values():
            await connection.close()

    async def read(self, register: str, manager: str) -> pb.Service | None:
        """The register, without an id when it is not there; None without an answer."""
        operation = self._history.begin(self.name, register, "read")
        operation.via = manager
        service = pb.Service()
        try:
            request = pb.GetServiceRequest(reference=register)
            call = self._connections[manager].control.GetService(request, timeout=self._timeout())
            service.CopyFrom((await result_or_raise(call)).service)
        except NotFound:
            pass
        except SwarmletError:
            return None
        operation.value = service.spec.labels[VALUE_LABEL] if service.id else ""
        operation.index = service.version.index
        self._history.end(operation, "done")
        return service

    async def _write(self, register: str, service: pb.Service) -> None:
        base = service.spec.labels[VALUE_LABEL] if service.id else ""
        self._serial += 1
        value = f"{self.name}-{self._serial}"
        operation_id = UUID(int=self._rng.getrandbits(128)).hex
        if not service.id:
            creation = pb.CreateServiceRequest(operation_id=operation_id, spec=a_register(register, value))
            operation = self._history.begin(self.name, register, "create", value=value)
            await self._insist(operation, lambda c, t: c.control.CreateService(creation, timeout=t))
        elif self._rng.random() < 0.9:
            change = pb.UpdateServiceRequest(
                operation_id=operation_id, service_id=service.id, version=service.version.index
            )
            change.spec.CopyFrom(service.spec)
            change.spec.labels[VALUE_LABEL] = value
            operation = self._history.begin(self.name, register, "change", value=value, base=base)
            await self._insist(operation, lambda c, t: c.control.UpdateService(change, timeout=t))
        else:
            removal = pb.RemoveServiceRequest(operation_id=operation_id, service_id=service.id)
            operation = self._history.begin(self.name, register, "delete", base=base)
            await self._insist(operation, lambda c, t: c.control.RemoveService(removal, timeout=t))

    async def _insist(
        self, operation: Operation, ask: Callable[[NodeClient, float], Awaitable[_Answer]]
    ) -> None:
        """Asks, mostly again under the same operation id where the outcome is unknown."""
        requested = monotonic()
        for attempt in range(ATTEMPTS_MAX):
            operation.via = self._rng.choice(list(self._connections))
            try:
                response = await result_or_raise(ask(self._connections[operation.via], self._timeout()))
            except (AlreadyExists, NotFound, Conflict) as error:
                # An attempt before may still be on its way: then the outcome stays open.
                if attempt == 0:
                    self._history.end(operation, _refusal(error))
                return
            except SwarmletError:
                if self._rng.random() < 0.3:
                    return
                await asyncio.sleep(self._rng.uniform(0, 0.3))
                continue
            operation.index = response.index
            self._history.end(operation, "done")
            self._progress.acknowledged_at.append(requested)
            self._progress.told.set()
            return

    def _timeout(self) -> float:
        return self._rng.uniform(*CALL_SECONDS)


type _Answer = pb.CreateServiceResponse | pb.UpdateServiceResponse | pb.RemoveServiceResponse


def _refusal(error: SwarmletError) -> Outcome:
    match error:
        case AlreadyExists():
            return "exists"
        case NotFound():
            return "gone"
    return "conflict"


def a_register(name: str, value: str) -> pb.ServiceSpec:
    """A service that runs nothing."""
    spec = pb.ServiceSpec(name=name, labels={VALUE_LABEL: value})
    spec.task_template.container_spec.image = "none"
    spec.task_template.container_spec.args.append("true")
    spec.mode.replicated.replicas = 0
    return spec
