"""The documentation's commands, page by page, as a reader types them."""

import os
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.client.errors import DaemonError
from swarmlet.client.options import GlobalOptions
from swarmlet.lab import cluster
from tests.documentation import ON_HOSTS, PAGES, ROOT, blocks
from tests.e2e.labs import Commands, Daemons, running_lab

pytestmark = pytest.mark.timeout(240)

TIMEOUT_SECONDS = 200.0
TOUR = ROOT / "docs" / "tutorial" / "tour.md"
INSTALL = ROOT / "docs" / "how-to" / "install.md"
FIRST_HOST = "192.0.2.11"
"""What that page calls the first host's address."""
KINDS = ("Service", "Secret", "Config", "Network")


def script_of(page: Path) -> str:
    """Its blocks that are run, one after the other."""
    parts = []
    for block in blocks(page):
        if block.file:
            parts.append(f"cat >{block.file} <<'END-OF-FILE'\n{block.text}END-OF-FILE")
        elif block.commands and not block.not_run:
            parts += [f"echo '== {block}' >&2", block.run_first, block.commands]
    return "\n".join(parts)


def read(script: str, directory: Path, environment: dict[str, str]) -> None:
    """Types what the documentation says; each command must succeed."""
    programs = directory / "bin"
    programs.mkdir(exist_ok=True)
    program = programs / "swarmlet"
    program.write_text(f'#!/bin/sh\nexec {sys.executable} -m tests.e2e.documented "$@"\n')
    program.chmod(0o755)
    environment = {
        **os.environ,
        "PATH": f"{programs}:{os.environ['PATH']}",
        "PYTHONPATH": str(ROOT),
        "REPOSITORY": str(ROOT),
        **environment,
    }
    done = subprocess.run(
        ["bash", "-x"],
        input=f"set -euo pipefail\n{script}",
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        cwd=directory,
        env=environment,
        timeout=TIMEOUT_SECONDS,
        check=False,
    )
    assert done.returncode == 0, done.stdout


RUN_IN_SHARED_LAB = [
    page
    for page in PAGES
    if page not in (TOUR, *ON_HOSTS) and any(b.commands and not b.not_run for b in blocks(page))
]


@pytest.fixture(scope="module")
def pages_lab() -> Iterator[Commands]:
    """A lab that only the pages share: they run `status`, which reports other tests' faults for an hour."""
    with running_lab("--managers", "3") as commands:
        yield commands


@pytest.fixture
def tidy(pages_lab: Commands) -> Iterator[Commands]:
    """The pages' lab. Whatever a page has created in it is removed afterwards."""
    client = GlobalOptions(host=pages_lab.host, timeout_seconds=30).connect()

    def present(kind: str) -> set[str]:
        request = getattr(pb, f"List{kind}sRequest")()
        response = client.read(getattr(client.control, f"List{kind}s"), request)
        return {each.id for each in getattr(response, f"{kind.lower()}s")}

    def is_removed(kind: str, id: str) -> bool:
        request = getattr(pb, f"Remove{kind}Request")(**{f"{kind.lower()}_id": id})
        try:
            client.write(getattr(client.control, f"Remove{kind}"), request)
        except DaemonError:
            # Tasks that end use their networks to the last.
            return False
        return True

    before = {kind: present(kind) for kind in KINDS}
    yield pages_lab
    for kind in KINDS:
        for made in present(kind) - before[kind]:
            pages_lab.until(partial(is_removed, kind, made), f"{kind} {made} removed")


@pytest.mark.parametrize("page", RUN_IN_SHARED_LAB, ids=lambda page: f"{page.parent.name}/{page.stem}")
def test_the_commands_on_each_documentation_page_work(page: Path, tidy: Commands, tmp_path: Path) -> None:
    read(script_of(page), tmp_path, {"SWARMLET_HOST": tidy.host})


def test_the_tour_works(short_tmp: Path) -> None:
    lab = short_tmp / "lab"
    try:
        read(script_of(TOUR), short_tmp, {"SWARMLET_LAB_DIR": str(lab)})
        assert cluster.traces(lab) == []
    finally:
        cluster.clear(lab)


def test_the_documented_manual_steps_join_three_daemons_into_a_swarm(
    daemons: Daemons, tmp_path: Path
) -> None:
    *_, init, join = (block for block in blocks(INSTALL) if "swarmlet swarm " in block.commands)
    first, *others = daemons.nodes

    for name, block in ((first, init), *((name, join) for name in others)):
        typed = block.commands.replace(FIRST_HOST, daemons.nodes[first].address)
        read(typed, tmp_path, {"SWARMLET_HOST": daemons.ready(name).host})

    nodes = Commands(tmp_path, host=daemons.nodes[others[-1]].host).rows("node", "ls")
    assert sorted(node["ManagerStatus"] for node in nodes) == ["Leader", "Reachable", "Reachable"]
