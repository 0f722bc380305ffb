"""Exec, stats, logs and events work from any node."""

import os
import subprocess
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from swarmlet.lab import cluster
from tests.e2e.labs import Commands

COUNTER = "n=0; while :; do n=$((n+1)); echo $SWARMLET_TASK_ID $n; sleep 0.05; done"


@contextmanager
def running(commands: Commands, node: str, *words: str, stdin=None) -> Iterator[subprocess.Popen[str]]:
    """A command that does not end by itself, at one node."""
    environment = {**os.environ, "SWARMLET_HOST": f"unix://{commands.directory / node / 'swarmlet.sock'}"}
    process = subprocess.Popen(
        [*cluster.program(), *words],
        env=environment,
        stdin=stdin,
        stdout=subprocess.PIPE,
        text=True,
        bufsize=1,
    )
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


def test_exec_and_stats_reach_every_node_from_any_node(healthy_lab: Commands) -> None:
    healthy_lab.create("operated", replicas=3)
    places = {task["Name"]: task["Node"] for task in healthy_lab.tasks("operated")}

    for name, node in places.items():
        elsewhere = next(each for each in healthy_lab.status() if each != node)
        command = ("sh", "-c", "cat; echo $SWARMLET_NODE_HOSTNAME; exit 42")
        with running(healthy_lab, elsewhere, "service", "exec", name, *command) as process:
            assert process.communicate(timeout=60)[0] == f"{node}\n"
            assert process.returncode == 42

    rows = healthy_lab.rows("service", "stats", "--no-stream", "operated")
    assert {row["Name"]: row["Node"] for row in rows} == places
    assert all(int(row["PIDs"]) >= 1 for row in rows)


def test_exec_closes_the_commands_input_if_its_own_cannot_be_read(healthy_lab: Commands) -> None:
    """Started from a terminal, `nohup` opens standard input only for writing."""
    healthy_lab.create("unread", replicas=1)
    command = ("service", "exec", "-i", "unread", "sh", "-c", "cat; echo done")

    with (
        Path(os.devnull).open("w") as unreadable,
        running(healthy_lab, "manager1", *command, stdin=unreadable) as process,
    ):
        assert (process.communicate(timeout=60)[0], process.returncode) == ("done\n", 0)


def test_followed_logs_and_events_survive_the_loss_of_the_leader(lab: Commands) -> None:
    lab.create("counter", "none", "sh", "-c", COUNTER, replicas=3)
    leader = lab.leader()
    follower = next(each for each in lab.status() if each != leader)
    lost = next(task["ID"] for task in lab.tasks("counter") if task["Node"] == leader)
    seen: defaultdict[str, list[int]] = defaultdict(list)

    with (
        running(lab, follower, "system", "events", "--filter", "type=container") as events,
        running(lab, follower, "service", "logs", "--follow", "--raw", "counter") as logs,
    ):
        assert logs.stdout is not None and events.stdout is not None

        def read_until(task_count: int) -> None:
            """Until that many tasks have said something new since now."""
            news: set[str] = set()
            while len(news - {lost}) < task_count:
                task_id, number = next(logs.stdout).split()  # type: ignore[arg-type]
                seen[task_id].append(int(number))
                news.add(task_id)

        read_until(2)
        lab.lab("kill", leader)
        # The third is in the place of the one that died with the leader.
        read_until(3)
        assert "container create" in next(events.stdout)

    assert {task_id: numbers for task_id, numbers in seen.items() if numbers != _counted(numbers)} == {}


def _counted(numbers: list[int]) -> list[int]:
    """As many from one, without one left out or said twice."""
    return list(range(1, len(numbers) + 1))
