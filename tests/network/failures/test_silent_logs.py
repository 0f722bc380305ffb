"""`service logs` while a node's engine hangs, or the node is cut off, on two hosts with engines."""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import islice
from pathlib import Path

import pytest

from swarmlet.lab import cluster, processes
from tests.e2e.labs import Commands, running_hosts
from tests.network import faults

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(240)]

IMAGE = "talker.invalid/talker:1"
TAIL = 4


@pytest.fixture(scope="module")
def lab() -> Iterator[Commands]:
    with running_hosts("--managers", "1", "--workers", "1", images=[IMAGE]) as commands:
        # So that a cut node stays Ready for as long as a test lasts.
        commands.swarmlet("swarm", "update", "--dispatcher-heartbeat", "1m")
        script = "for i in 1 2 3 4 5 6 7 8; do echo line $i; sleep 0.5; done; exec sleep 3600"
        commands.create("talker", IMAGE, "sh", "-c", script, replicas=2)
        commands.until(
            lambda: commands.swarmlet("service", "logs", "talker").count("line 8") == 2, "all lines"
        )
        yield commands


def switch_of(lab: Commands) -> faults.Switch:
    return faults.switch_of(cluster.Lab.load(lab.directory))


@contextmanager
def hung_engine(lab: Commands) -> Iterator[None]:
    host = switch_of(lab).hosts["worker1"]
    engine = [pid for pid in host.pids() if Path(f"/proc/{pid}/comm").read_text() == "dockerd\n"]
    processes.send(engine, signal.SIGSTOP)
    try:
        yield
    finally:
        processes.send(engine, signal.SIGCONT)


@contextmanager
def following(lab: Commands) -> Iterator[Iterator[str]]:
    """The lines and warnings of `service logs --follow`."""
    with subprocess.Popen(
        [*cluster.program(), "service", "logs", "--follow", "--timestamps", f"--tail={TAIL}", "talker"],
        env={**os.environ, "SWARMLET_HOST": lab.host},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        assert process.stdout is not None
        try:
            yield process.stdout
        finally:
            process.kill()


def test_following_logs_begins_with_the_existing_lines_in_order(lab: Commands) -> None:
    expected = lab.swarmlet("service", "logs", "--timestamps", f"--tail={TAIL}", "talker")

    with following(lab) as lines:
        assert "".join(islice(lines, 2 * TAIL)) == expected


def test_logs_report_a_hung_engine_and_still_show_the_other_nodes_lines(lab: Commands) -> None:
    with hung_engine(lab):
        output = lab.swarmlet("service", "logs", "--tail=1", "talker", fails=True, timeout=30)

    assert "node worker1 says: its engine has not responded" in output
    assert "@manager1    | line 8" in output


def test_followed_logs_show_the_lines_of_a_hung_engine_once_it_responds(lab: Commands) -> None:
    with ExitStack() as stack:
        with hung_engine(lab):
            lines = stack.enter_context(following(lab))
            meanwhile = "".join(islice(lines, TAIL + 1))
        later = "".join(islice(lines, TAIL))

    assert "node worker1 says: its engine has not responded" in meanwhile
    assert meanwhile.count("@manager1") == later.count("@worker1") == TAIL


def test_logs_report_a_partitioned_node_that_is_still_ready(lab: Commands) -> None:
    with faults.cut(switch_of(lab), "worker1"):
        output = lab.swarmlet("service", "logs", "--tail=1", "talker", fails=True, timeout=30)

    assert "node worker1 does not respond" in output
    assert "@manager1    | line 8" in output
