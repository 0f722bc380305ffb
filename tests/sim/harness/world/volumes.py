"""Local volumes in simulated engines, and what must hold for the tasks that use them.

A copy's data is the list of the tasks that have written to it. So the checks compare data, and do not
depend on the marks and claims that they test.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable
from dataclasses import dataclass
from typing import Any

from swarmlet.api import pb
from swarmlet.api.errors import AlreadyExists, FailedPrecondition, NotFound
from swarmlet.rules.data.volumes import import_name, volume_names
from swarmlet.runtime.base import TaskRejected
from tests.sim.harness.world.cluster_hosts import EPOCH
from tests.sim.harness.world.engine import Engine
from tests.simulated import Behaviour, _SimulatedTask

COPY_SECONDS = 1.0


@dataclass
class Copy:
    """One node's volume of a name."""

    data: bytes = b""
    move_id: str = ""
    mark: pb.VolumeMark | None = None
    imported_ns: int = 0


class VolumeEngine(Engine):
    """Answers calls about volumes as `runtime.docker` does. Volumes survive a loss of power."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.volumes: dict[str, Copy] = {}

    async def describe(self) -> pb.NodeDescription:
        description = await super().describe()
        marks = [copy.mark for _, copy in sorted(self.volumes.items()) if copy.mark is not None]
        description.volumes.CopyFrom(
            pb.VolumeInventory(names=sorted(self.volumes), is_complete=True, superseded=marks)
        )
        for name, copy in sorted(self.volumes.items()):
            if copy.imported_ns:
                description.volumes.imported.add(name=name).at.FromNanoseconds(copy.imported_ns)
        return description

    def create(self, task: pb.Task, behaviour: Behaviour) -> _SimulatedTask:
        self.check_may_start(task)
        for name in volume_names(task):
            self.volumes.setdefault(name, Copy())
            self.changed()
        return super().create(task, behaviour)

    def check_may_start(self, task: pb.Task) -> None:
        for name in volume_names(task):
            if name in self.volumes and self.volumes[name].mark is not None:
                raise TaskRejected(f"volume {name} is superseded")

    def users(self, name: str) -> list[pb.Task]:
        """The running tasks that mount a volume."""
        tasks = [self.known[task_id] for task_id in self.running_task_ids()]
        return [task for task in tasks if name in volume_names(task)]

    async def volume_call(
        self, call: pb.VolumeCall, inputs: AsyncIterator[pb.ExecInput]
    ) -> AsyncGenerator[pb.VolumeAnswer]:
        name, copy = call.name, self.volumes.get(call.name)
        match call.WhichOneof("operation"):
            case "inspect":
                move_id = "" if copy is None else copy.move_id
                facts = pb.VolumeFacts(exists=copy is not None, free_bytes=1 << 40, move_id=move_id)
                yield pb.VolumeAnswer(facts=facts)
                return
            case "export":
                copy = self._unused(name) if call.move_id or copy is None else copy
                yield pb.VolumeAnswer()
                await asyncio.sleep(COPY_SECONDS)
                yield pb.VolumeAnswer(data=copy.data)
                yield pb.VolumeAnswer(is_done=True)
                if call.move_id:
                    yield pb.VolumeAnswer(checksum=_checksum(copy.data))
                return
            case "receive":
                self._check_is_new(call)
                yield pb.VolumeAnswer()
                data = b""
                while not (message := await anext(inputs)).stdin_closed:
                    data += message.stdin
                if call.move_id:
                    yield pb.VolumeAnswer(checksum=_checksum(data))
                    while not (await anext(inputs)).commit:
                        pass
                self._check_is_new(call)
                now_ns = int((EPOCH.timestamp() + asyncio.get_running_loop().time()) * 1e9)
                self.volumes[name] = Copy(data, call.move_id, imported_ns=0 if call.move_id else now_ns)
            case "remove":
                if call.move_id in ("", self._unused(name).move_id):
                    del self.volumes[name]
            case "mark":
                if copy is not None and copy.mark is None:
                    copy.mark = call.mark
            case "unmark":
                if copy is not None and copy.mark is not None and copy.mark.id == call.unmark:
                    copy.mark = None
            case "install":
                self._install(name, call.install)
            case _:
                raise FailedPrecondition("the simulated engine does not support this")
        self.changed()
        yield pb.VolumeAnswer(is_done=True)

    def _install(self, name: str, install: pb.VolumeInstall) -> None:
        filled = self._unused(install.filled)
        if install.filled == import_name(name) and self.volumes.get(name, Copy()).data == filled.data != b"":
            return
        self.volumes.setdefault(name, Copy(imported_ns=filled.imported_ns))
        copy = self._unused(name)
        if filled.data:
            if copy.data:
                mark = pb.VolumeMark(name=install.kept_as, id=install.mark.id)
                self.volumes[install.kept_as] = Copy(copy.data, mark=mark)
            copy.data, copy.mark, filled.data = filled.data, None, b""

    def _unused(self, name: str) -> Copy:
        if name not in self.volumes:
            raise NotFound(f"it has no volume {name}")
        if self.users(name):
            raise FailedPrecondition("it is in use by a container")
        return self.volumes[name]

    def _check_is_new(self, call: pb.VolumeCall) -> None:
        if call.name in self.volumes and self.volumes[call.name].move_id != call.move_id:
            raise AlreadyExists(f"it has a volume {call.name} already")


class VolumeChecker:
    """Judges the tasks of one pinned single-writer volume."""

    def __init__(self, name: str, violation: Callable[[str], None]) -> None:
        self._name = name
        self._violation = violation
        self.current = b""
        """The data after the last write."""
        self._chosen: set[str] = set()
        self._restored: set[bytes] = set()
        self._is_released = False
        self._overruled: set[str] = set()

    def claim_forced(self, hostname: str, tasks: Iterable[pb.Task]) -> None:
        """The operator accepts what that node has. `tasks` have nodes already, and may still start there."""
        self._chosen.add(hostname)
        self._overruled.update(task.id for task in tasks)

    def released(self, tasks: Iterable[pb.Task]) -> None:
        """The operator accepts an empty volume, but no old copy."""
        self._is_released = True
        self._overruled.update(task.id for task in tasks)

    def restore_requested(self, data: bytes, tasks: Iterable[pb.Task]) -> None:
        """The operator accepts a backup's data, wherever it appears."""
        self._restored.add(data)
        self._overruled.update(task.id for task in tasks)

    def restore_confirmed(self, data: bytes) -> None:
        """The command has ended with status 0, so the former data is superseded."""
        if data in self._restored:
            self._restored.remove(data)
            self.current = data

    def task_started(self, engine: VolumeEngine, task: pb.Task) -> None:
        if self._name not in volume_names(task):
            return
        # What a user runs beside the server, such as a client of the database, is no writer.
        writers = [t for t in engine.users(self._name) if not (t.one_off and t.spec.container_spec.args)]
        if len(writers) > 1:
            names = ", ".join(writer.name for writer in writers)
            self._violation(f"a single-writer volume has two writers ({names} on {engine.hostname})")
        copy = engine.volumes[self._name]
        if copy.data != self.current:
            if task.id in self._overruled:
                return
            self._check_is_accepted(engine.hostname, copy, task)
        if task in writers:
            self.current = copy.data = copy.data + f"{task.id}\n".encode()

    def _check_is_accepted(self, hostname: str, copy: Copy, task: pb.Task) -> None:
        if copy.data in self._restored:
            self._restored.remove(copy.data)
        elif hostname in self._chosen:
            self._chosen.remove(hostname)
        elif copy.data:
            self._violation(f"{task.name} has started on a superseded copy ({hostname})")
        elif not self._is_released:
            self._violation(f"{task.name} has started without the data of its pinned volume ({hostname})")
        self._is_released = False
        self.current = copy.data


def _checksum(data: bytes) -> str:
    return f"sum of {data.decode()}"
