"""The cluster under torture: a lab whose nodes each have a disk, what was done to it, and what was seen.

Everything that is started, mounted or cut is undone when the rig ends, however it ends.
"""

import asyncio
import contextlib
import fcntl
import random
import shutil
import signal
import tempfile
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from time import monotonic
from typing import TextIO

from swarmlet.api.errors import SwarmletError
from swarmlet.lab import cluster, layout, partitions, processes
from swarmlet.lab.cluster import Lab
from swarmlet.lab.processes import log_tail
from tests.torture import links
from tests.torture.clients import Client, Progress
from tests.torture.disks import Disk, place
from tests.torture.history import History

REGISTERS = 6
CALM_TIMEOUT_SECONDS = 15.0
"""How long after everything was healed the cluster may take to be whole again; more on a busy machine."""
DISK_FULL = "No space left on device"
_LOG_LINES = 15
_PREFIX = "swtort-"
_OWNER_FILE = "owner"


@dataclass(frozen=True)
class Settings:
    """How a torture is to be run."""

    seed: int
    managers: int = 3
    workers: int = 1
    calm_seconds: float = CALM_TIMEOUT_SECONDS
    tell: Callable[[str], None] = lambda _: None
    """Hears of everything that is noted, as it happens."""
    is_enough: Callable[[], bool] = lambda: False
    """Whether to end early, with the reckoning."""
    keep_logs: Path | None = None
    """An existing directory for the daemons' logs."""


class Rig:
    """Made by `rig`."""

    def __init__(self, lab: Lab, disks: dict[str, Disk], settings: Settings) -> None:
        self.lab = lab
        self.calm_seconds = settings.calm_seconds
        self.disks = disks
        self.violations: list[str] = []
        self.story: list[str] = []
        self.began = monotonic()
        self.history = History(now=lambda: monotonic() - self.began)
        self.progress = Progress()
        self.freed: dict[str, asyncio.Event] = {}
        """For each node whose disk was filled since its daemon started: whether there is space again."""
        self._tell = settings.tell
        self._is_enough = settings.is_enough
        self.filter_changes = asyncio.Lock()
        """The packet filter is read before it is changed: one at a time."""
        self._watches: dict[str, asyncio.Task[None]] = {}

    @property
    def goes_on(self) -> bool:
        """Whether there should be more faults: not after a violation, and not when told to end."""
        return not self.violations and not self._is_enough()

    @property
    def managers(self) -> list[str]:
        return [node.name for node in self.lab.layout.managers]

    @property
    def nodes(self) -> list[str]:
        return [node.name for node in self.lab.layout.nodes]

    def note(self, text: str) -> None:
        self.story.append(f"{monotonic() - self.began:9.3f} {text}")
        self._tell(self.story[-1])

    def violation(self, text: str) -> None:
        self.violations.append(f"{monotonic() - self.began:.3f} {text}")
        self.note("VIOLATION " + text.splitlines()[0])

    def log_end(self, name: str) -> str:
        return "\n  " + "\n  ".join(log_tail(self.lab.layout.node(name).log, _LOG_LINES))

    # ---- daemons

    def watch_daemon(self, name: str) -> None:
        """Says so when the daemon that runs now dies by itself.

        One that its full disk stopped, and that says so, is started again when there is
        space, as its operator would.
        """
        if before := self._watches.pop(name, None):
            before.cancel()
        pids = self.lab.daemon_pids(name)
        self._watches[name] = asyncio.create_task(self._watch(name, pids))

    async def _watch(self, name: str, pids: Iterable[int]) -> None:
        await asyncio.gather(*(processes.gone(pid) for pid in pids))
        freed = self.freed.pop(name, None)
        if freed is None or DISK_FULL not in self.log_end(name):
            self.violation(f"the daemon of {name} died by itself:{self.log_end(name)}")
            return
        self.note(f"{name} stopped on its full disk")
        await freed.wait()
        await self._start(name)

    def unwatch_all(self) -> None:
        for watch in self._watches.values():
            watch.cancel()
        self._watches.clear()

    def expect_down(self, names: Iterable[str]) -> None:
        """Before nodes are killed."""
        for name in names:
            self.freed.pop(name, None)
            if watch := self._watches.pop(name, None):
                watch.cancel()

    async def start(self, name: str) -> None:
        """Starts the node's daemon; a daemon that does not start is a violation."""
        if watch := self._watches.pop(name, None):
            watch.cancel()
        await self._start(name)

    async def _start(self, name: str) -> None:
        try:
            await self.lab.start(name)
        except SwarmletError as error:
            self.violation(f"{name} does not start: {error.message}")
        else:
            self._watches[name] = asyncio.create_task(self._watch(name, self.lab.daemon_pids(name)))

    # ---- clients

    @asynccontextmanager
    async def clients(self, count: int, rng: random.Random) -> AsyncIterator[None]:
        registers = [f"register-{number}" for number in range(REGISTERS)]
        stop = asyncio.Event()
        made = [
            Client(
                f"c{number}",
                self.lab.layout.managers,
                registers,
                history=self.history,
                progress=self.progress,
                rng=random.Random(rng.getrandbits(64)),
            )
            for number in range(count)
        ]
        async with asyncio.TaskGroup() as group:
            for client in made:
                group.create_task(client.run(stop))
            try:
                yield
            finally:
                stop.set()

    async def check_writes_are_accepted(self) -> None:
        """Everything has just been healed: writes must be taken again soon."""
        healed = monotonic()
        try:
            async with asyncio.timeout(self.calm_seconds):
                await self.progress.write_asked_after(healed)
        except TimeoutError:
            self.violation(f"no write was accepted for {self.calm_seconds:.0f} s after everything was healed")


@asynccontextmanager
async def rig(settings: Settings, *, with_disks: bool) -> AsyncIterator[Rig]:
    """A lab that is ready; nothing of it is left but its logs, if wanted. Raises DiskMissing."""
    await asyncio.to_thread(sweep)
    parent = Path(tempfile.mkdtemp(prefix=_PREFIX, dir="/tmp"))
    images = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=place()))
    directory = parent / "lab"
    owner = _owned(parent, images)
    laid_out = layout.plan(directory, managers=settings.managers, workers=settings.workers, runtime="process")
    disks = {node.name: Disk(images / node.name, node.state_dir) for node in laid_out.nodes if with_disks}
    lab = Lab(laid_out)
    made = Rig(lab, disks, settings)
    try:
        directory.mkdir(mode=0o700)
        laid_out.save()
        for disk in disks.values():
            await asyncio.to_thread(disk.make)
        await lab.form_swarm()
        for name in made.nodes:
            made.watch_daemon(name)
        yield made
    finally:
        made.unwatch_all()
        if settings.keep_logs is not None:
            for node in laid_out.nodes:
                with contextlib.suppress(OSError):
                    shutil.copyfile(node.log, settings.keep_logs / f"{node.name}.log")
        await asyncio.shield(asyncio.to_thread(_clear, lab, disks, [parent, images]))
        owner.close()


def sweep() -> None:
    """Clears what runs left that were killed before they could do it. Blocking."""
    for mark in Path("/tmp").glob(f"{_PREFIX}*/{_OWNER_FILE}"):
        with contextlib.suppress(OSError, SwarmletError), mark.open("r+") as owner:
            fcntl.flock(owner, fcntl.LOCK_EX | fcntl.LOCK_NB)
            images = Path(owner.read())
            lab = Lab(layout.load(mark.parent / "lab"))
            disks = {n.name: Disk(images / n.name, n.state_dir) for n in lab.layout.nodes}
            _clear(lab, disks, [mark.parent, images])


def _owned(parent: Path, images: Path) -> TextIO:
    """Marks the run as alive for as long as the file is open, also to others."""
    owner = (parent / _OWNER_FILE).open("w")
    fcntl.flock(owner, fcntl.LOCK_EX)
    owner.write(str(images))
    owner.flush()
    return owner


def _clear(lab: Lab, disks: dict[str, Disk], directories: Iterable[Path]) -> None:
    marker = layout.lab_marker(lab.layout.directory)
    processes.kill_all(lambda: processes.marked(marker))
    for disk in disks.values():
        disk.remove()
    if can_cut():
        links.heal_all(lab.layout.id)
    cluster.clear(lab.layout.directory)
    for directory in directories:
        shutil.rmtree(directory, ignore_errors=True)
    left = cluster.traces(lab.layout.directory)
    assert not left, left


def can_cut() -> bool:
    with contextlib.suppress(SwarmletError):
        partitions.require_cut()
        return True
    return False


def kill_daemon(lab: Lab, name: str) -> None:
    """The daemon dies at once; the tasks of its node go on. Blocking."""
    processes.send(lab.daemon_pids(name), signal.SIGCONT)
    processes.kill_all(lambda: lab.daemon_pids(name))


def cut_power(lab: Lab, disks: dict[str, Disk], names: Iterable[str]) -> None:
    """Everything of the nodes dies in one moment, with what their disks were not told to keep. Blocking."""
    chosen = list(names)
    processes.kill_all(lambda: frozenset[int]().union(*(lab.pids(name) for name in chosen)))
    copies = {name: disks[name].snapshot() for name in chosen}
    for name, copy in copies.items():
        disks[name].replace(copy)
