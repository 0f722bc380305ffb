"""A task that says who it is and asks all others who they are, again and again. Needs nothing but Python.

python3 prober.py PORT DIRECTORY, with SERVICE and TASK in the environment

DIRECTORY/targets.json says who should answer where; what came of it is in DIRECTORY/TASK.json.
A task's program, not part of the measurements: they mount this file into its container.
"""

import asyncio
import json
import os
import sys
import time
from pathlib import Path

ROUND_SECONDS = 0.25
RESPONSE_TIMEOUT_SECONDS = 1.0
TARGETS_FILE = "targets.json"


class Prober:
    def __init__(self, port: int, directory: Path, me: str) -> None:
        self.port, self.directory, self.me = port, directory, me
        self.results: dict[str, list[float | str]] = {}
        """By target: when it was asked last, by the monotonic clock, and what was wrong; "" for nothing."""
        self.strays: list[str] = []

    def targets(self) -> "dict[str, list[str]]":
        """Who may answer at an address: tasks, or services."""
        try:
            found: dict[str, list[str]] = json.loads((self.directory / TARGETS_FILE).read_text())
        except FileNotFoundError:
            return {}
        return found

    async def run(self) -> None:
        while True:
            began = time.monotonic()
            targets = self.targets()
            await asyncio.gather(*(self.probe(address, who) for address, who in targets.items()))
            self.results = {address: self.results[address] for address in targets}
            self.save()
            await asyncio.sleep(max(0.0, ROUND_SECONDS - (time.monotonic() - began)))

    async def probe(self, address: str, expected: "list[str]") -> None:
        began = time.monotonic()
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_SECONDS):
                reader, writer = await asyncio.open_connection(address, self.port)
                try:
                    output = (await reader.read(256)).decode().split()
                finally:
                    writer.close()
        except (OSError, TimeoutError) as error:
            self.results[address] = [began, str(error) or "timed out"]
            return
        if not output:
            self.results[address] = [began, "closed without an answer"]
            return
        # The targets may have changed while the question was on its way.
        wrong = not set(output) & {*expected, *self.targets().get(address, [])}
        if wrong:
            self.strays.append(f"{address} is {expected}, but {output} answered")
        self.results[address] = [began, "somebody else answered" if wrong else ""]

    def save(self) -> None:
        fresh = self.directory / f"{self.me}.new"
        fresh.write_text(json.dumps({"results": self.results, "strays": self.strays}))
        fresh.replace(self.directory / f"{self.me}.json")


async def main(port: int, directory: Path) -> None:
    who = f"{os.environ['SERVICE']} {os.environ['TASK']}\n".encode()

    async def response(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(who)
        writer.close()

    await asyncio.start_server(response, "0.0.0.0", port, backlog=1024)
    await Prober(port, directory, os.environ["TASK"]).run()


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), Path(sys.argv[2])))
