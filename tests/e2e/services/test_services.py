"""Services from creation to removal, on three managers, as a user types it."""

import asyncio
import contextlib
import os
import pty
import signal
import subprocess
import sys
import termios

from swarmlet.lab import cluster, processes
from swarmlet.lab.loadgen import LoadGenerator, fetch
from tests.e2e.labs import SLEEPER, Commands, web_command


def test_a_created_service_is_listed_with_its_replicas_running(healthy_lab: Commands) -> None:
    healthy_lab.create("listed", replicas=3)

    row = next(row for row in healthy_lab.rows("service", "ls") if row["Name"] == "listed")
    assert row["Replicas"] == "3/3"
    assert row["Mode"] == "replicated"
    tasks = healthy_lab.tasks("listed")
    assert sorted(task["Name"] for task in tasks) == ["listed.1", "listed.2", "listed.3"]
    assert {task["Node"] for task in tasks} == {"manager1", "manager2", "manager3"}


def test_creation_shows_its_progress_and_says_converged(healthy_lab: Commands) -> None:
    output = healthy_lab.swarmlet("service", "create", "--name", "progress", "--replicas", "2", *SLEEPER)

    assert "overall progress: 2 out of 2 tasks" in output
    assert "verify: Service" in output and "converged" in output


def test_every_manager_lists_a_new_service(healthy_lab: Commands) -> None:
    healthy_lab.create("same", replicas=2)
    (there,) = healthy_lab.swarmlet("service", "ls", "-q", "--filter", "name=same").split()

    for name in healthy_lab.status():
        healthy_lab.until(
            lambda name=name: (
                healthy_lab.swarmlet("service", "ls", "-q", "--filter", "name=same", node=name).split()  # type: ignore[misc]
                == [there]
            ),
            f"the service on {name}",
        )


def test_scale_adds_and_removes_tasks(healthy_lab: Commands) -> None:
    healthy_lab.create("scaled", replicas=1)

    healthy_lab.swarmlet("service", "scale", "scaled=4")
    assert healthy_lab.replicas("scaled") == "4/4"

    healthy_lab.swarmlet("service", "scale", "scaled=2")
    healthy_lab.until(lambda: healthy_lab.replicas("scaled") == "2/2", "two replicas")
    healthy_lab.until(lambda: len(healthy_lab.tasks("scaled")) == 2, "two tasks")


def test_logs_come_from_every_node(healthy_lab: Commands) -> None:
    healthy_lab.create(
        "talker", "none", "sh", "-c", "echo i am $SWARMLET_TASK_SLOT; exec sleep 3600", replicas=3
    )

    healthy_lab.until(
        lambda: all(
            f"i am {slot}" in healthy_lab.swarmlet("service", "logs", "talker") for slot in (1, 2, 3)
        ),
        "the line of every task",
    )


def test_a_removed_service_leaves_no_tasks(healthy_lab: Commands) -> None:
    healthy_lab.create("removed", replicas=2)
    assert len(processes.marked(b"SWARMLET_SERVICE_NAME=removed")) >= 2

    assert healthy_lab.swarmlet("service", "rm", "removed").strip() == "removed"

    healthy_lab.until(lambda: not processes.marked(b"SWARMLET_SERVICE_NAME=removed"), "its processes gone")
    assert "no such service" in healthy_lab.swarmlet("service", "ps", "removed", fails=True).lower()


def test_a_published_port_answers_on_every_node(healthy_lab: Commands) -> None:
    healthy_lab.create("ports", "--publish", "18081:8000", *web_command(8000), replicas=2)

    for node in healthy_lab.status().values():
        outcome = asyncio.run(fetch(f"http://{node['address']}:18081/"))
        assert outcome.ok == 1, (node["name"], outcome.reasons())


def test_a_killed_task_is_replaced_and_shown_as_history(healthy_lab: Commands) -> None:
    healthy_lab.create("healed", "none", "sh", "-c", "echo $$; exec sleep 3600")
    healthy_lab.until(
        lambda: bool(healthy_lab.swarmlet("service", "logs", "--raw", "healed").split()), "the task's pid"
    )
    pid = int(healthy_lab.swarmlet("service", "logs", "--raw", "healed").split()[0])
    (first,) = healthy_lab.tasks("healed")

    os.kill(pid, signal.SIGKILL)

    healthy_lab.until(
        lambda: [t["ID"] for t in healthy_lab.tasks("healed")] not in ([], [first["ID"]]), "a replacement"
    )
    history = healthy_lab.tasks("healed", running=False)
    (old,) = [task for task in history if task["ID"] == first["ID"]]
    assert old["CurrentState"].startswith("Failed")
    assert "137" in old["Error"]
    assert r"\_ healed.1" in healthy_lab.swarmlet("service", "ps", "healed")


async def test_a_rolling_update_under_load_fails_no_request(healthy_lab: Commands) -> None:
    publish = ("--publish", "18082:8000", "--env", "VERSION=1", "--update-parallelism", "2")
    await asyncio.to_thread(healthy_lab.create, "rolled", *publish, *web_command(8000), replicas=4)
    urls = [f"http://{node['address']}:18082/" for node in healthy_lab.status().values()]

    async with LoadGenerator(urls, rate=100) as load:
        await asyncio.to_thread(healthy_lab.swarmlet, "service", "update", "--env-add", "VERSION=2", "rolled")
        answered = load.outcome.ok
        async with asyncio.timeout(20):
            while True:
                if load.outcome.ok >= answered + 60:
                    break
                await asyncio.sleep(0.05)

    assert load.outcome.failed == 0, load.outcome.examples
    assert any("version 1" in body for body in load.outcome.bodies)
    after = [(await fetch(urls[i % 3])).bodies for i in range(6)]
    assert all("version 2" in body for bodies in after for body in bodies)


def test_an_update_stops_no_task_before_its_replacement_is_prepared(healthy_lab: Commands) -> None:
    healthy_lab.create(
        *("careful", "--publish", "mode=host,published=18088,target=80", "--update-order", "start-first"),
        *SLEEPER,
        replicas=3,
    )
    before = {task["ID"] for task in healthy_lab.tasks("careful")}

    healthy_lab.swarmlet(
        "service", "update", "--detach", "--constraint-add", "node.labels.none==x", "careful"
    )
    healthy_lab.until(lambda: len(healthy_lab.tasks("careful", running=False)) > 3, "a new task")
    assert {task["ID"] for task in healthy_lab.tasks("careful")} == before

    # Every node has the port in use: each task has to make room for its successor.
    changes = ("--constraint-rm", "node.labels.none==x", "--env-add", "A=1")
    healthy_lab.swarmlet("service", "update", *changes, "careful")
    after = {task["ID"] for task in healthy_lab.tasks("careful")}
    assert len(after) == 3 and not after & before


def test_service_ps_has_dockers_keys(healthy_lab: Commands) -> None:
    healthy_lab.create("keys")

    desired = {"ID", "Name", "Image", "Node", "DesiredState", "CurrentState", "Error", "Ports"}
    assert desired <= set(healthy_lab.rows("service", "ps", "keys")[0])


def typed_on_a_terminal(lab: Commands, *words: str, columns: int) -> str:
    """What `swarmlet` shows on one so wide; it must succeed."""
    ours, its = pty.openpty()
    termios.tcsetwinsize(its, (24, columns))
    environment = {**os.environ, "SWARMLET_HOST": lab.host, "TERM": "xterm"}
    environment.pop("COLUMNS", None)
    shown = b""
    with subprocess.Popen(
        [*cluster.program(), *words], env=environment, stdin=its, stdout=its, stderr=its
    ) as it:
        os.close(its)
        # Reading fails when nobody has the other end any more.
        with contextlib.suppress(OSError):
            while part := os.read(ours, 4096):
                shown += part
    os.close(ours)
    assert it.returncode == 0, shown.decode()
    return shown.decode()


def test_service_commands_work_on_a_terminal_of_40_columns(healthy_lab: Commands) -> None:
    options = ("--no-resolve-image", "--name", "narrow", "--replicas", "2", "--update-monitor", "500ms")
    create = ("service", "create", *options, *SLEEPER)

    for words in (create, ("service", "ps", "narrow"), ("service", "ls"), ("service", "scale", "narrow=1")):
        shown = typed_on_a_terminal(healthy_lab, *words, columns=40)

        assert "Traceback" not in shown
        assert "narrow" in shown or "converged" in shown


def test_repeating_an_interrupted_rollback_waits_for_it_to_finish(healthy_lab: Commands) -> None:
    def images():
        return sorted(task["Image"] for task in healthy_lab.tasks("again"))

    def start_rollback():
        command = [sys.executable, "-m", "swarmlet", "-H", healthy_lab.host, "service", "rollback", "again"]
        return subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)

    slow = ("--rollback-delay", "1h", "--rollback-monitor", "500ms")
    healthy_lab.create("again", *slow, "good:1", "sleep", "3600", replicas=2)
    healthy_lab.swarmlet("service", "update", "--no-resolve-image", "--image", "bad:2", "again")
    with contextlib.ExitStack() as commands:
        first = commands.enter_context(start_rollback())
        commands.callback(first.kill)
        healthy_lab.until(lambda: images() == ["bad:2", "good:1"], "half of the rollback")
        first.send_signal(signal.SIGINT)
        assert first.wait(60) == 130

        second = commands.enter_context(start_rollback())
        commands.callback(second.kill)
        assert "is being rolled back already" in second.stderr.readline()
        assert second.poll() is None
        healthy_lab.swarmlet("service", "update", "--detach", "--rollback-delay", "0s", "again")

        assert second.wait(60) == 0, second.stderr.read()
    assert images() == ["good:1", "good:1"]
