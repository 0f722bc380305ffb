"""Random histories of a swarm's members. A seed fixes the choices, but the daemons run in real time.

A host stays away only if the others have a majority without it. So no command may cost the quorum, and once
all hosts are back, every node must be Ready in its role, whichever manager leads.
"""

import asyncio
import random
from contextlib import suppress

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from tests.e2e.lifecycle.daemons import MANAGER, WORKER, swarm_of

HOSTS = "abcde"
STEPS = 10


async def play(seed, log):
    """Plays a history, and appends each act to `log`. Raises AssertionError if a promise is broken."""
    rng = random.Random(seed)
    managers = rng.choice([1, 2, 3, 3, 3, 4])
    async with swarm_of(HOSTS[:managers], HOSTS[managers]) as daemons:
        log.append(f"init {HOSTS[:managers]}")
        history = _History(daemons, rng, log)
        acts = (
            [history.run_commands] * 5 + [history.switch_host] * 2 + [history.restart, history.change_address]
        )
        for _ in range(STEPS):
            await rng.choice(acts)()
            await asyncio.sleep(rng.choice([0, 0, 0.1, 1]))
            await daemons.until_leader()
        if history.away:
            await history.switch_host()
        await daemons.check_each_leader()


class _History:
    def __init__(self, daemons, rng, log):
        self._daemons, self._rng, self._log = daemons, rng, log
        self.away = ""
        self._anchor = ""
        """A manager that all nodes know. It stays one: a node that knows no manager has to join again."""

    async def switch_host(self):
        """Switches a host off, or the absent one on."""
        daemons = self._daemons
        if self.away:
            self._log.append(f"start {self.away}")
            await daemons.start(self.away)
            self.away = ""
            await self._leave_if_removed()
            return
        await self._settle()
        managers = self._managers()
        if candidates := managers if len(managers) > 2 else sorted(set(daemons.ids) - set(managers)):
            self.away = self._rng.choice(candidates)
            self._anchor = self._rng.choice([name for name in managers if name != self.away])
            self._log.append(f"stop {self.away}")
            await daemons.stop(self.away)

    async def restart(self):
        name = self._rng.choice(self._present())
        self._log.append(f"restart {name}")
        await self._daemons.restart(name)

    async def change_address(self):
        name = self._rng.choice(self._present())
        if not self.away:
            await self._settle()
        if name == self._anchor or self._managers() == [name] or self._rng.random() < 0.5:
            self._log.append(f"mistype {name}")
            await self._daemons.mistype_address(name)
        else:
            self._log.append(f"move {name}")
            await self._daemons.restart(name, is_moved=True)

    async def run_commands(self):
        """Runs up to three commands at the same moment, each for another host. Any of them may be refused."""
        names = self._rng.sample(HOSTS, self._rng.randint(1, 3))
        await asyncio.gather(*(self._run(*self._command_for(name)) for name in names))
        while True:
            with suppress(SwarmletError):
                await self._daemons.note_unlock_key()
                break
        await self._leave_if_removed()

    def _command_for(self, name):
        """Returns the description and the coroutine of a random command."""
        daemons, rng = self._daemons, self._rng
        if name == self._anchor or rng.random() < 0.15:
            what = rng.choice(["root", "tokens", "key"])
            return f"rotate-{what}", daemons.rotate(what)
        if name not in daemons.ids:
            role = rng.choice([MANAGER, MANAGER, WORKER])
            return f"join {name} {pb.NodeRole.Name(role)}", daemons.join(name, role)
        if rng.random() < 0.2:
            return f"remove {name}", daemons.remove(name)
        if rng.random() < (0.2 if daemons.manager(name) else 0.7):
            return f"promote {name}", daemons.set_role(name, MANAGER)
        force = rng.random() < 0.5
        return f"demote {name} {force=}", daemons.set_role(name, WORKER, force=force)

    async def _run(self, description, command):
        try:
            await command
        except SwarmletError as error:
            description += f" (refused: {error.message[:70]})"
        self._log.append(description)

    async def _leave_if_removed(self):
        nodes = (await self._daemons.until_leader()).store.view.nodes
        for name in [name for name in self._present() if nodes.get(self._daemons.ids[name]) is None]:
            del self._daemons.ids[name]
            await self._daemons.running[name].leave(pb.SwarmLeaveRequest(force=True))

    async def _settle(self):
        await self._daemons.until_settled()
        self._anchor = ""

    def _present(self):
        return sorted(set(self._daemons.ids) - {self.away})

    def _managers(self):
        return list(filter(self._daemons.manager, self._present()))
