"""An operator who runs a database from checkouts of a project, and looks after its servers.

Every command is judged by the `ledger`: it may lose rows only with a flag, or after a warning.
"""

import asyncio
import random
import re
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, cast
from unittest import mock

import yaml

from swarmlet.api import pb, taskstate
from swarmlet.backups.repository import Restic
from swarmlet.store.watch import ObjectChange
from tests.sim.harness.checks.ledger import TARGET, DatabaseEngine, Ledger
from tests.sim.harness.operators.operator_base import SETTLE_SECONDS, WAIT_TIMEOUT, Operator
from tests.sim.harness.operators.ssh_steps import hosts_without_ssh
from tests.sim.harness.operators.terminal import Result
from tests.sim.harness.runs.cluster_runs import exceptions_are_violations
from tests.sim.harness.runs.schedule import Step
from tests.sim.harness.world.cluster_world import ClusterWorld
from tests.sim.harness.world.volumes import COPY_SECONDS, Copy

STACK = "shop"
HOME = "w0"
"""Where the database first runs."""
LOST_SECONDS = 45.0
_FLAGS = {"--allow-data-loss", "--force"}
_SWARMLET_ONLY_COMMANDS = (
    "compose up",
    "node reboot",
    "node upgrade",
    "node rm --uninstall",
    "service restart",
    "secret update",
)
_ROLLING = (pb.UPDATE_STATE_UPDATING, pb.UPDATE_STATE_ROLLBACK_STARTED)


@dataclass(frozen=True)
class Checkout:
    """The project's files on somebody's computer."""

    mount: str = ""
    """The source of /data; empty for none."""
    has_files: bool = False
    """Whether a folder that it mounts has a file here."""
    name: str = "db"
    image: str = "db:1"
    constraint: str = ""
    order: str = "stop-first"
    has_backup: bool = False
    project: str = STACK
    """Its folder's name."""
    keys: Mapping[str, Any] = field(default_factory=dict)
    """More keys of the database's service."""
    settings: Mapping[str, Any] = field(default_factory=dict)
    """More keys of its `deploy`."""
    extension: Mapping[str, Any] = field(default_factory=dict)
    """More keys of its `x-swarmlet`."""
    more_mounts: Sequence[str] = ()
    others: Mapping[str, Any] = field(default_factory=dict)
    """More services."""
    top: Mapping[str, Any] = field(default_factory=dict)
    """More keys at the file's top."""
    override: str = ""
    """The text of a second file, for `up`."""

    def write(self, directory: Path) -> None:
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir()
        (directory / "password").write_text("secret")
        if self.has_files and self.mount.startswith("./"):
            (directory / self.mount).mkdir()
            (directory / self.mount / "settings.ini").write_text("[database]")
            # Without git, a folder that is mounted at /data would count as this computer's data.
            subprocess.run(["git", "init", "--quiet", "--template=", directory], check=True)
            subprocess.run(["git", "-C", directory, "add", self.mount], check=True)
        rollout = {"monitor": "1s", "order": self.order}
        service = {
            "image": self.image,
            "restart": "always",
            "secrets": ["password"],
            "volumes": [*([f"{self.mount}:{TARGET}"] if self.mount else []), *self.more_mounts],
            "deploy": {
                "placement": {"constraints": [self.constraint] if self.constraint else []},
                "update_config": rollout,
                "rollback_config": dict(rollout),
                **self.settings,
            },
            "x-swarmlet": {"backup": {"cron": "0 3 1 1 *", "stop": True}} if self.has_backup else {},
            **self.keys,
        }
        service["x-swarmlet"] = {**service["x-swarmlet"], **self.extension}
        content = {
            "services": {self.name: service, **self.others},
            "secrets": {"password": {"file": "./password"}},
            "volumes": {"data": {}, "other": {}},
            **self.top,
        }
        (directory / "compose.yaml").write_text(yaml.safe_dump(content))
        if self.override:
            (directory / "override.yaml").write_text(self.override)


@dataclass(frozen=True)
class Outcome:
    result: Result
    has_changed: bool
    warnings: list[str]
    """Those that were printed before the first change."""


class ProjectOperator(Operator):
    def __init__(self, world: ClusterWorld, directory: Path, rng: random.Random) -> None:
        super().__init__(world, directory, rng)
        self.ledger = Ledger(world.invariants.violation)
        self.ledger.engines = [cast(DatabaseEngine, host.engine) for host in world.hosts.values()]
        for engine in self.ledger.engines:
            engine.ledger = self.ledger
        self.checkout = Checkout()
        """The one that was deployed last."""
        self.outcomes: list[Outcome] = []
        self.by_stack = False
        self._gone: set[str] = set()
        self._saved: list[bytes] = []
        self._patches = ExitStack()
        self._patches.enter_context(hosts_without_ssh(world, self._gone))
        self._patches.enter_context(self._repository())

    def close(self) -> None:
        self._patches.close()
        self.world.close()

    async def carry_out(self, step: Step, faults: list[Step]) -> None:
        self._begin_faults(faults)
        await getattr(self, step.act)(**step.args)

    async def finish(self) -> None:
        """Whatever has happened, the last files must run again, with all rows."""
        await self._end_faults()
        await self._activate_nodes()
        await (self.deploy("--prune") if self.by_stack else self.up("--remove-orphans"))
        await self._choose_copy()
        # After an allowed loss, the ledger follows the server that started last, which may be an orphan.
        has_chosen_other_rows = self.ledger.is_loss_allowed and self.ledger.servers()
        if not (self.ledger.is_served() or has_chosen_other_rows):
            self.world.invariants.violation("the database does not serve its rows although nothing is broken")

    async def _choose_copy(self) -> None:
        """Follows the last command's advice, if an accepted move has left a volume on two nodes."""
        if advice := re.search(r"swarmlet volume claim (\S+) NODE", self.outcomes[-1].result.stderr):
            for engine in self.ledger.engines:
                if advice[1] in engine.volumes and engine.volumes[advice[1]].data == self.ledger.rows:
                    await self.command(f"volume claim {advice[1]} {engine.hostname}")
                    return

    # ---- steps

    async def start(self, *, by_stack: bool = False, **files: Any) -> None:
        """Deploys the database on HOME, and then gives the scheduler a reason to prefer the other nodes."""
        others = [name for name in self.world.hosts if name != HOME]
        for name in others:
            await self._run("node", "update", "--availability", "pause", name)
        await self._run("node", "update", "--label-add", "db=true", HOME)
        await self._run(
            "service", "create", "-d", "--no-resolve-image", "--name=load", "--replicas=2", "load"
        )
        if files.get("has_backup"):
            (self._directory / "backups").write_text("RESTIC_PASSWORD=one\nSWARMLET_BACKUP_PASSPHRASE=two\n")
            await self._run("secret", "create", "backups", str(self._directory / "backups"))
            await self._run("swarm", "update", "--backup-to=s3:s3.test/shop", "--backup-secret=backups")
        self.by_stack = by_stack
        await self.again(**files)
        await self._activate_nodes()
        self.outcomes.clear()

    async def up(self, *flags: str, **edits: Any) -> None:
        folder = self._directory / edits.get("project", self.checkout.project)
        project = ["--project-directory", str(folder), "-f", str(folder / "compose.yaml")]
        if edits.get("override", self.checkout.override):
            project += ["-f", str(folder / "override.yaml")]
        await self._deploy(edits, "compose", *project, "up", "--pull=never", "--force", *flags)

    async def up_with(self, flags: list[str], **edits: Any) -> None:
        await self.up(*flags, **edits)

    async def again(self, **edits: Any) -> None:
        """Deploys with the command of the first deployment."""
        await (self.deploy if self.by_stack else self.up)(**edits)

    async def backup(self) -> None:
        """A backup that ends with status 0 has all rows that were acknowledged before it."""
        rows, saved = self.ledger.rows if self.ledger.is_served() else b"", len(self._saved)
        outcome = await self.command("backup now DB")
        if not outcome.result.status and not any(data.startswith(rows) for data in self._saved[saved:]):
            self.world.invariants.violation("after status 0, the backup lacks acknowledged rows")

    async def deploy(self, *flags: str, **edits: Any) -> None:
        await self._deploy(edits, "stack", "deploy", "--resolve-image=never", "-c", self._file, *flags, STACK)

    async def command(self, line: str) -> Outcome:
        """Runs a command in which DB stands for the database's service, and HERE for its node."""
        nodes = [task.node_id for task, _ in self.ledger.servers()] or [HOME]
        line = line.replace("DB", f"{self.checkout.project}_{self.checkout.name}").replace("HERE", nodes[0])
        return await self._run_checked(
            line.replace("FILE", self._file).replace("WAIT", " ".join(WAIT_TIMEOUT)).split()
        )

    async def lose_node(self, name: str = HOME) -> None:
        """Cuts a host's power for longer than tasks wait for a silent node."""
        self._tell(f"FAULT: {name} loses power")
        self.ledger.write()
        self._gone.add(name)
        with self.world.disturbed_for(LOST_SECONDS):
            self.world.crash(name, power=True)
        await asyncio.sleep(LOST_SECONDS)

    async def bring_back(self, name: str = HOME) -> None:
        self._tell(f"{name} starts again")
        self._gone.discard(name)
        self.world.start(name)
        await self._settle()

    async def drain(self) -> None:
        await self.command("node update --availability drain HERE")
        await self._activate_nodes()
        await self._settle()

    async def remove_node(self, *, moves_first: bool) -> None:
        """Removes the database's node, if it is a worker and not the last one."""
        workers = [node.id for node in self._view.nodes if node.spec.role == pb.NODE_ROLE_WORKER]
        nodes = [task.node_id for task, _ in self.ledger.servers() if task.node_id in workers]
        if len(workers) < 2 or not nodes:
            return
        for claim in list(self._view.volume_claims) if moves_first else ():
            if claim.spec.node_id == nodes[0]:
                target = min(set(workers) - {nodes[0]})
                await self.command(f"volume move WAIT {claim.spec.name} {target}")
        await self.command(f"node rm --uninstall WAIT {nodes[0]}")
        if self._view.nodes.get(nodes[0]) is not None:
            await self._activate_nodes()

    def write(self, name: str, data: bytes) -> Path:
        """Writes a file beside the checkouts."""
        (self._directory / name).write_bytes(data)
        return self._directory / name

    def read(self, name: str) -> bytes:
        """Returns a file that a command has written. FILE stands for the Compose file, as in `command`."""
        return Path(name.replace("FILE", self._file)).read_bytes()

    # ---- parts of steps

    @property
    def _file(self) -> str:
        return str(self._directory / self.checkout.project / "compose.yaml")

    async def _deploy(self, edits: dict[str, Any], *words: str) -> None:
        checkout = replace(self.checkout, **edits)
        checkout.write(self._directory / checkout.project)
        self._tell(f"checks out: {checkout}")
        outcome = await self._run_checked([*words, *WAIT_TIMEOUT])
        if outcome.has_changed or not outcome.result.status:
            self.checkout, self.by_stack = checkout, words[0] == "stack"

    async def _run_checked(self, words: list[str]) -> Outcome:
        """Runs the command, and waits for what follows from it."""
        ledger, before = self.ledger, []
        line = " ".join(word for word in words if word.isalpha() or word == "--uninstall")
        flags = _FLAGS.intersection(words) - ({"--force"} if words[0] == "compose" else set())

        def hear(change: ObjectChange) -> bool:
            is_spec = change.old is None or change.new is None or change.old.spec != change.new.spec
            if not before and isinstance(change.current, pb.Service | pb.Node) and is_spec:
                # The command runs, so this is its output so far.
                printed = getattr(getattr(sys.stderr, "buffer", None), "getvalue", bytes)().decode()
                before.append([text for text in printed.splitlines() if text.startswith("WARNING: ")])
                is_announced = any("without" in warning or "destroy" in warning for warning in before[0])
                ledger.is_loss_allowed |= bool(flags) or (
                    is_announced and not line.startswith(_SWARMLET_ONLY_COMMANDS)
                )
                # Going back to rows that were left earlier needs no flag.
                ledger.may_go_back = any("has data already" in warning for warning in before[0])
                ledger.overlaps.update(re.findall(r"two tasks of service (\S+) write to path (\S+)", printed))
            return False

        ledger.write()
        with self.world.invariants.truth.watching(hear):
            result = await self._run(*words)
        await self._settle()
        # A loss that was allowed may come with a later start, unless one server has all rows now.
        ledger.is_loss_allowed &= not ledger.is_served() or len(ledger.servers()) > 1
        first = {
            spec.name
            for spec in (service.spec for service in self._view.services)
            if pb.UPDATE_ORDER_START_FIRST in (spec.update_config.order, spec.rollback_config.order)
        }
        ledger.overlaps = {(service, path) for service, path in ledger.overlaps if service in first}
        self.outcomes.append(Outcome(result, bool(before), before[0] if before else []))
        return self.outcomes[-1]

    async def _settle(self) -> None:
        await asyncio.sleep(1.5)
        await self.world.until(self._is_steady, SETTLE_SECONDS, poll_seconds=0.5)

    def _is_steady(self) -> bool:
        """Whether each task runs, has ended, or waits for a node, and has said why."""

        def is_at_rest(task: pb.Task) -> bool:
            is_waiting = task.status.state == pb.TASK_STATE_PENDING and bool(task.status.err)
            is_over = task.node_id in self._gone or not (
                taskstate.is_desired(task) or taskstate.is_occupying(task)
            )
            return is_waiting or is_over or taskstate.is_running(task)

        tasks = list(self._view.tasks)
        is_rolling = any(service.update_status.state in _ROLLING for service in self._view.services)
        is_stuck = any(task.status.state == pb.TASK_STATE_PENDING for task in tasks)
        return self._are_nodes_up() and all(map(is_at_rest, tasks)) and (is_stuck or not is_rolling)

    def _repository(self) -> AbstractContextManager[object]:
        """Stands in for restic, and keeps what it is given to save."""

        async def run(
            _: Restic,
            words: Sequence[str],
            *,
            node_id: str = "",
            mounts: Sequence[pb.Mount] = (),
            **__: object,
        ) -> bytes:
            if words[0] == "snapshots":
                return b"[]"
            await asyncio.sleep(COPY_SECONDS)
            for mount in mounts:
                volumes = cast(DatabaseEngine, self.world.hosts[node_id].engine).volumes
                self._saved.append(volumes.get(mount.source, Copy()).data)
            return b'{"total_bytes_processed": 1}'

        return mock.patch.object(Restic, "run", run)

    def _are_nodes_up(self) -> bool:
        nodes = [node for node in self._view.nodes if node.id not in self._gone]
        ready = [node.id for node in nodes if node.status.state == pb.NODE_STATE_READY]
        daemons = [self.world.hosts[name].daemon for name in ready]
        return (
            self.world.calm_since <= self.world.time()
            and self.world.leader() is not None
            and len(ready) == len(nodes)
            and all(daemon and daemon.agent and daemon.agent.is_connected for daemon in daemons)
        )


@asynccontextmanager
async def deployed(directory: Path, **files: Any) -> AsyncIterator[ProjectOperator]:
    """A swarm of a manager and two workers, on which the database serves its first rows."""
    world = ClusterWorld(
        0, managers=1, workers=2, heartbeat_seconds=0.5, election_seconds=1.5, new_engine=DatabaseEngine
    )
    with exceptions_are_violations(world):
        operator = ProjectOperator(world, directory, random.Random(0))
        try:
            await world.form()
            await operator.start(**files)
            assert operator.ledger.is_served(), "\n".join(operator.story)
            yield operator
        finally:
            operator.close()
