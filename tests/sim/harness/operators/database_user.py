"""A user who has deployed a database on a simulated swarm, and does what the commands say."""

import re
from contextlib import asynccontextmanager

from swarmlet.api import pb
from tests.sim.harness.checks.ledger import SHARE
from tests.sim.harness.operators.project_operator import deployed
from tests.sim.harness.runs.search import without_collection
from tests.sim.harness.world.cluster_world import run_in
from tests.sim.harness.world.volumes import Copy


@asynccontextmanager
async def database(name, directory, **files):
    """A setting for `story`: deploys the database from `files`, and checks that nothing was lost unasked."""
    with without_collection():
        async with deployed(directory, **files) as operator:
            try:
                yield DatabaseUser(operator)
                assert not operator.world.invariants.violations, operator.world.invariants.violations
            except AssertionError as error:
                raise AssertionError("\n".join([*operator.story, str(error)])) from error


class DatabaseUser:
    def __init__(self, operator):
        self.operator = operator
        self.ledger = operator.ledger
        self.view = operator.world.invariants.truth.view

    @property
    def last(self):
        return self.operator.outcomes[-1].result

    def engine(self, node):
        return self.operator.world.hosts[node].engine

    def home(self):
        ((task, _),) = self.ledger.servers()
        return task.node_id

    async def run(self, line):
        await self.operator.command(line)
        assert self.last.status == 0
        return self.last.stdout + self.last.stderr

    async def up(self, *flags, **edits):
        await self.operator.up(*flags, **edits)
        assert self.last.status == 0
        return self.last.stderr

    async def refusal(self, act):
        await act
        assert self.last.status == 1
        assert not self.operator.outcomes[-1].has_changed
        return self.last.stderr

    async def follow(self, text, *, node="w1"):
        """Runs the commands that the text quotes, in their order. A user would choose `node` for NODE."""
        commands = re.findall(r'"((?:swarmlet|ssh) [^"]+)"', text)
        assert commands
        for command in commands:
            command = command.replace("NODE", node)
            if " | " in command:
                await self._pipe(*map(str.split, command.split(" | ")))
                continue
            if " claim " in command and re.search("copy the (data|path) to", text):
                self._copy_by_hand(command.split()[-2], command.split()[-1])
            await self.run(command.removeprefix("swarmlet "))

    def assert_keeps_all_rows(self):
        assert self.last.status == 0
        assert self.ledger.is_served()
        assert self.ledger.losses == []

    def _copy_by_hand(self, path, node):
        paths = self.ledger.shared_paths if path.startswith(SHARE) else self.engine(node).paths
        paths[path] = Copy(self.ledger.rows)

    async def _pipe(self, source, target):
        """The command `volume import` needs a thread, so this makes its call."""
        if source[0] == "ssh":
            data = self.engine(source[1]).paths[source[4]].data
        else:
            await self.run(f"{' '.join(source[1:])} --output FILE.tar")
            data = self.operator.read("FILE.tar")
        leader = self.operator.world.leader()

        async def requests():
            yield pb.ImportVolumeRequest(node=target[4], name=target[5])
            yield pb.ImportVolumeRequest(data=data)

        async def receive():
            return [answer async for answer in leader.control.import_volume(requests())]

        assert (await run_in(leader.listener.process, receive))[-1].is_done
        await self.run("volume ls -q")
