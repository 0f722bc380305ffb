"""Clients of a service in a process of their own: python -m tests.clusters.mesh_clients RATE URL...

Half of the requests with a connection each, half with kept ones, until standard input
ends. Then one line of JSON: what came of either. Run inside of a container's network
namespace they are clients on its networks.
"""

import asyncio
import json
import sys
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from swarmlet.lab.loadgen import LoadGenerator, Outcome

NEW, KEPT = "new connections", "kept connections"
RESPONSE_TIMEOUT_SECONDS = 15.0
"""Long, so that a late response does not count as a failure."""
STARTED = b"asking\n"


async def send_request(rate: float, urls: Sequence[str]) -> dict[str, Outcome]:
    new = LoadGenerator(urls, rate=rate / 2, timeout=RESPONSE_TIMEOUT_SECONDS)
    kept = LoadGenerator(urls, rate=rate / 2, timeout=RESPONSE_TIMEOUT_SECONDS, keep_alive=True)
    enough = asyncio.Event()
    asyncio.get_running_loop().add_reader(sys.stdin.fileno(), enough.set)
    async with new, kept:
        sys.stdout.buffer.write(STARTED)
        sys.stdout.buffer.flush()
        await enough.wait()
    return {NEW: new.outcome, KEPT: kept.outcome}


@asynccontextmanager
async def asking(
    rate: float, urls: Sequence[str], *, namespace: Path | None = None, resolv_conf: Path | None = None
) -> AsyncIterator[dict[str, Outcome]]:
    """`rate` requests per second in all, from a process in a network namespace. Outcomes come at the end.

    Names are resolved as `resolv_conf` says.
    """
    words = [sys.executable, "-m", __name__, str(rate), *urls]
    if resolv_conf is not None:
        shadow = 'mount --bind "$0" /etc/resolv.conf && exec "$@"'
        words = ["unshare", "--mount", "sh", "-c", shadow, str(resolv_conf), *words]
    if namespace is not None:
        words = ["nsenter", f"--net={namespace}", *words]
    process = await asyncio.create_subprocess_exec(
        *words, stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, limit=1 << 28
    )
    assert process.stdin is not None
    assert process.stdout is not None
    outcomes: dict[str, Outcome] = {}
    try:
        if await process.stdout.readline() != STARTED:
            raise RuntimeError("the clients do not start")
        yield outcomes
        process.stdin.close()
        output: dict[str, dict[str, Any]] = json.loads(await process.stdout.readline())
        for how, fields in output.items():
            fields |= {name: Counter(fields[name]) for name in ("failures", "bodies")}
            outcomes[how] = Outcome(**fields)
    finally:
        process.stdin.close()
        await process.wait()


def main() -> None:
    outcomes = asyncio.run(send_request(float(sys.argv[1]), sys.argv[2:]))
    sys.stdout.write(json.dumps({how: vars(outcome) for how, outcome in outcomes.items()}) + "\n")


if __name__ == "__main__":
    main()
