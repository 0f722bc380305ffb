"""Runs `service` commands with the command line of Swarmlet or of Docker."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from swarmlet.lab.loadgen import LoadGenerator
from tests.clusters.mesh_clients import RESPONSE_TIMEOUT_SECONDS

IMAGE = "swarmlet.invalid/releases:1"
REPLICAS = 3
TIMEOUT_SECONDS = 1200.0


@dataclass
class ServiceCommands:
    """A swarm of either product. Both take the same commands."""

    program: Sequence[str]
    addresses: Sequence[str]

    async def attempt(self, *words: str) -> tuple[int, str]:
        """Runs a command, and returns its exit status and output."""
        process = await asyncio.create_subprocess_exec(
            *self.program,
            *words,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                output, _ = await process.communicate()
        finally:
            if process.returncode is None:
                process.kill()
        return await process.wait(), output.decode()

    async def command(self, *words: str) -> str:
        status, output = await self.attempt(*words)
        if status:
            raise RuntimeError(f"{' '.join(words)}: {output}")
        return output

    async def create(self, name: str, *words: str) -> None:
        common = ("--quiet", "--no-resolve-image", "--network=front", f"--name={name}")
        await self.command("service", "create", *common, *words)

    async def running_tasks(self, service: str) -> set[str]:
        listed = await self.command("service", "ps", "--format={{.ID}} {{.CurrentState}}", service)
        return {line.split()[0] for line in listed.splitlines() if " Running " in line}


async def until_all_serve(urls: Sequence[str], page: str) -> None:
    """Waits until a request for each replica, through each URL, gets the page."""
    targets = [*urls] * REPLICAS
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while True:
            outcome = await LoadGenerator(targets, rate=1, timeout=RESPONSE_TIMEOUT_SECONDS).once()
            if outcome.bodies[page] == len(targets):
                return
            await asyncio.sleep(1)
