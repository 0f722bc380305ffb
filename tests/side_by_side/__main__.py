"""Prints where `docker` differs between our swarm and Docker's own: `python -m tests.side_by_side`.

Each has two hosts with engines of their own, so this needs root. The client is the one in PATH, the engines
are the machine's, or with SWARMLET_LAB_ROOT those of another Debian. They must be as new as the client: older
ones ignore its newer flags. Exit status 1 if there is a difference that `reasons` does not explain, or a flag
of the client that was not tried.
"""

import argparse
import asyncio
import os
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

from tests import debians
from tests.clusters.docker_swarm import fresh_swarm
from tests.clusters.temporary_lab import fresh_lab
from tests.engine.engine import IMAGE, root_file_system
from tests.side_by_side.compare import Node, Swarm, differences, lines_of
from tests.side_by_side.reasons import explained, flags_not_tried
from tests.side_by_side.script import FILES, PARTS


@contextmanager
def a_place() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="swl-") as name:
        directory = Path(name)
        for file, text in FILES.items():
            (directory / file).write_text(text)
        yield directory


@asynccontextmanager
async def both() -> AsyncIterator[tuple[Swarm, Swarm]]:
    """Docker's, and ours."""
    with a_place() as here, a_place() as there:
        async with (
            fresh_swarm(managers=2) as docker,
            fresh_lab(managers=1, workers=1, hosts=True, runtime="docker") as lab,
        ):
            theirs = Swarm(*(Node(h.name, h.address, h.machine.engine_socket) for h in docker.hosts), there)
            ours = Swarm(*(Node(n.name, n.address, n.docker_socket) for n in lab.layout.nodes), here)
            await asyncio.to_thread(_prepare, theirs, ours)
            yield theirs, ours


def _prepare(theirs: Swarm, ours: Swarm) -> None:
    theirs.docker(theirs.first, ["node", "demote", theirs.second.name])
    for swarm in (theirs, ours):
        swarm.kept["IMAGE"] = IMAGE
        file = swarm.directory / "image.tar"
        file.write_bytes(root_file_system())
        for node in (swarm.first, swarm.second):
            done = swarm.docker(node, ["import", str(file), IMAGE])
            if done.returncode != 0:
                raise SystemExit(f"{node.name}: {done.stderr}")


def _print_differences(parts: list[str], theirs: Swarm, ours: Swarm, *, shows_all: bool) -> int:
    """How many nobody has explained."""
    count = 0
    for part in parts:
        for found in differences(lines_of(PARTS[part]), theirs, ours):
            reason = explained(found)
            count += not reason
            if shows_all or not reason:
                why = [f"# {reason}"] if reason else []
                print("\n".join(["", f"$ {found.command}", *why, *found.lines]), flush=True)  # noqa: T201
    return count


async def compare(parts: list[str], *, shows_all: bool) -> int:
    os.environ.setdefault(debians.VARIABLE, "")
    async with both() as (theirs, ours):
        return await asyncio.to_thread(_print_differences, parts, theirs, ours, shows_all=shows_all)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.side_by_side", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"of {', '.join(PARTS)}; all without any")
    parser.add_argument("--all", action="store_true", help="also the differences that are explained")
    options = parser.parse_args()
    if unknown := set(options.parts) - PARTS.keys():
        parser.error(f"no such part: {', '.join(unknown)}")
    missing = list(flags_not_tried())
    count = asyncio.run(compare(options.parts or list(PARTS), shows_all=options.all))
    print(f"\n{count} differences without a reason; not tried: {', '.join(missing) or 'nothing'}")  # noqa: T201
    return 1 if count or missing else 0


if __name__ == "__main__":
    sys.exit(main())
