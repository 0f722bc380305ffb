"""The `lab` commands: creating a cluster, injecting faults, and cleaning up."""

import json
import os
import re
import signal
import socket
import subprocess
import time
from pathlib import Path

import pytest

from swarmlet.api.errors import SwarmletError
from swarmlet.cli.delegation import ran
from swarmlet.lab import cluster, example, layout, partitions, power, processes
from tests.e2e.labs import Commands, running_lab


def test_a_lab_that_is_up_has_all_nodes_ready_and_one_leader(shared_lab: Commands) -> None:
    nodes = shared_lab.status()

    assert set(nodes) == {"manager1", "manager2", "manager3"}
    assert {node["state"] for node in nodes.values()} == {"Ready"}
    assert sum(node["leader"] for node in nodes.values()) == 1
    for node in nodes.values():
        rows = shared_lab.rows("node", "ls", node=node["name"])
        assert len(rows) == 3
        assert {row["Status"] for row in rows} == {"Ready"}
        assert sorted(row["ManagerStatus"] for row in rows) == ["Leader", "Reachable", "Reachable"]


def test_lab_status_shows_the_connection_details_for_clients(shared_lab: Commands) -> None:
    for node in shared_lab.status().values():
        assert node["host"].startswith("unix:///")
        assert node["address"].startswith("127.")
        assert node["role"] == "manager"
        assert shared_lab.swarmlet("--host", node["host"], "node", "ls", "-q")


def test_a_command_run_by_the_daemon_prints_the_same_as_in_the_client(
    shared_lab: Commands, capfd: pytest.CaptureFixture[str]
) -> None:
    host = shared_lab.status()["manager2"]["host"]

    assert ran(["node", "ls"], {"SWARMLET_HOST": host})

    own = shared_lab.swarmlet("--host", host, "node", "ls")
    assert capfd.readouterr() == (own, "")


FOR_SOME_DAEMONS = {
    *("docker", "importlib.metadata", "prometheus_client", "psutil", "pygments", "pyroute2"),
    *("requests", "rich.console", "yaml"),
}
"""What a daemon imports when somebody first asks for what needs it. Joining needs aiohttp."""


def test_daemons_start_and_join_without_importing_optional_modules(short_tmp: Path) -> None:
    commands = Commands(short_tmp / "lab")
    size = ("--runtime", "process", "--managers", "2", "--workers", "1")
    subprocess.run(
        [*cluster.program(), "lab", "up", *size, "--dir", str(commands.directory)],
        env={**os.environ, "PYTHONPROFILEIMPORTTIME": "1"},
        capture_output=True,
        check=True,
    )
    logs = [node.log.read_text() for node in layout.load(commands.directory).nodes]
    commands.lab("down")

    for log in logs:
        imported = set(re.findall(r"^import time: .*\| +(\S+)$", log, re.MULTILINE))
        assert "swarmlet.node.daemon" in imported
        assert sorted(imported & FOR_SOME_DAEMONS) == []


def test_exec_points_the_command_line_at_the_node(shared_lab: Commands) -> None:
    output = shared_lab.lab("exec", "manager2", "--", "sh", "-c", "echo $SWARMLET_HOST")

    assert output.strip() == shared_lab.status()["manager2"]["host"]


def test_exec_passes_on_the_exit_status(shared_lab: Commands) -> None:
    done = subprocess.run(
        [
            *cluster.program(),
            "lab",
            "exec",
            "--dir",
            str(shared_lab.directory),
            "manager1",
            "--",
            "sh",
            "-c",
            "exit 7",
        ],
        check=False,
    )

    assert done.returncode == 7


def test_a_second_lab_in_the_same_directory_is_refused(shared_lab: Commands) -> None:
    output = shared_lab.lab("up", fails=True)

    assert "already" in output
    assert len(shared_lab.status()) == 3


def test_the_error_for_an_unknown_node_lists_the_existing_nodes(shared_lab: Commands) -> None:
    for command in ("kill", "pause", "start", "logs"):
        assert "manager1, manager2, manager3" in shared_lab.lab(command, "manager9", fails=True)


def test_starting_a_node_that_runs_is_refused(shared_lab: Commands) -> None:
    assert "running already" in shared_lab.lab("start", "manager1", fails=True)


def test_commands_without_a_lab_say_how_to_make_one(short_tmp: Path) -> None:
    nowhere = Commands(short_tmp / "none")

    for command in (("status",), ("env",), ("down",), ("kill", "manager1")):
        assert "lab up" in nowhere.lab(*command, fails=True)


def test_a_lab_in_a_directory_with_unrelated_files_is_refused(short_tmp: Path) -> None:
    (short_tmp / "notes.txt").write_text("mine")

    output = Commands(short_tmp).lab("up", fails=True)

    assert "no lab" in output
    assert (short_tmp / "notes.txt").read_text() == "mine"


def test_two_labs_run_at_once_on_different_addresses(shared_lab: Commands) -> None:
    with running_lab("--managers", "1", "--workers", "1") as other:
        nodes = other.status()

        assert {name: node["role"] for name, node in nodes.items()} == {
            "manager1": "manager",
            "worker1": "worker",
        }
        assert {node["state"] for node in nodes.values()} == {"Ready"}
        mine = {node["address"] for node in shared_lab.status().values()}
        assert not mine & {node["address"] for node in nodes.values()}
    assert {node["state"] for node in shared_lab.status().values()} == {"Ready"}


@pytest.mark.parametrize("moment", ["written", "started", "initialised"])
def test_lab_down_cleans_up_after_a_killed_lab_up(short_tmp: Path, moment: str) -> None:
    commands = Commands(short_tmp / "lab")
    up = subprocess.Popen(
        [
            *(*cluster.program(), "lab", "up", "--runtime", "process", "--dir", str(commands.directory)),
            *("--managers", "1", "--workers", "1"),
        ],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    marks = {
        "written": lambda: layout.exists(commands.directory),
        "started": lambda: (commands.directory / "manager1" / "swarmlet.sock").exists(),
        "initialised": lambda: (commands.directory / "manager1" / "state" / "node.json").exists(),
    }
    commands.until(marks[moment], moment)
    up.kill()
    up.wait()

    commands.lab("down")

    assert cluster.traces(commands.directory) == []
    assert not commands.directory.exists()


def test_down_removes_a_lab_whose_layout_file_is_missing(short_tmp: Path) -> None:
    commands = Commands(short_tmp / "lab")
    commands.lab("up", "--runtime", "process", "--managers", "1")
    (commands.directory / "lab.json").unlink()

    commands.lab("down")

    assert cluster.traces(commands.directory) == []
    assert not commands.directory.exists()


def test_a_failed_up_says_why_and_leaves_nothing(short_tmp: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    commands = Commands(short_tmp / "lab")
    (short_tmp / "sitecustomize.py").write_text(
        "import os, sys\nif 'daemon' in sys.argv: os.write(2, b'no daemons today\\n'); os._exit(3)\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(short_tmp))

    output = commands.lab("up", "--runtime", "process", fails=True)

    assert "no daemons today" in output
    assert cluster.traces(commands.directory) == []


def test_a_paused_node_is_down_and_comes_back(lab: Commands) -> None:
    victim = next(name for name in lab.status() if name != lab.leader())

    lab.lab("pause", victim)

    assert lab.status()[victim]["state"] == "paused"
    lab.use_live_manager()
    lab.until(lambda: _node_status(lab, victim) == "Down", "the paused node Down")
    lab.lab("resume", victim)
    lab.until(lambda: _node_status(lab, victim) == "Ready", "the resumed node Ready")
    assert lab.status()[victim]["state"] == "Ready"


@pytest.mark.root
def test_a_partitioned_node_is_marked_down_and_recovers(lab: Commands) -> None:
    if os.geteuid() != 0:
        pytest.skip("cutting needs root")
    leader = lab.leader()

    lab.lab("cut", leader)

    assert lab.status()[leader]["state"] == "cut"
    others = [name for name in lab.status() if name != leader]
    lab.host = lab.status()[others[0]]["host"]
    lab.until(lambda: lab.leader() in others, "another leader")
    lab.until(lambda: _node_status(lab, leader) == "Down", "the cut node Down")
    lab.create("after-the-cut")
    lab.lab("heal", leader)
    lab.until(lambda: lab.status()[leader]["state"] == "Ready", "the healed node Ready")
    lab.until(lambda: "after-the-cut" in lab.swarmlet("service", "ls", node=leader), "what it missed")
    assert partitions.cut_nodes(layout.lab_id(lab.directory)) == frozenset()


def test_lab_cut_without_root_reports_that_it_needs_root(shared_lab: Commands) -> None:
    if os.geteuid() == 0:
        pytest.skip("this user can cut")

    assert "root" in shared_lab.lab("cut", "manager1", fails=True)


def test_power_loss_also_kills_the_nodes_tasks(lab: Commands) -> None:
    lab.create("lost", replicas=3)
    victim = next(name for name in lab.status() if name != lab.leader())
    node = layout.load(lab.directory).node(victim)
    assert len(processes.marked(node.marker)) >= 2

    lab.lab("kill", victim)

    assert processes.marked(node.marker) == frozenset()
    assert lab.status()[victim]["state"] == "killed"


def test_lab_env_points_to_a_running_manager(lab: Commands) -> None:
    first = lab.lab("env")
    lab.lab("kill", "manager1")

    then = lab.lab("env")

    assert "manager1" in first
    assert then.startswith("export SWARMLET_HOST=unix:///") and "manager1" not in then


def test_status_works_while_everything_is_dead(lab: Commands) -> None:
    lab.lab("kill", "manager1", "manager2", "manager3")

    assert {node["state"] for node in lab.status().values()} == {"killed"}
    assert "lab start" in lab.lab("env", fails=True)


SAVING = "trap 'echo saved >>$0; exit 1' TERM; echo started >>$0; sleep 600 & wait"


@pytest.mark.slow
def test_a_lab_starts_with_its_services_after_a_stop_or_a_reboot(short_tmp: Path) -> None:
    with running_lab("--managers", "3") as lab:
        log = short_tmp / "log"
        lab.create("db", "db", "sh", "-c", SAVING, str(log))
        server = example.prepare("process", short_tmp)
        lab.create("web", "--publish", f"18473:{example.TARGET_PORT}", "--restart-delay", "2s", *server)
        addresses = [node["address"] for node in lab.status().values()]
        lab.lab("pause", "manager3")

        lab.lab("stop")

        assert [trace for trace in cluster.traces(lab.directory) if trace.startswith("process")] == []
        assert log.read_text().split()[-1] == "saved"
        for command in ("up", "env"):
            assert "stopped; `swarmlet lab start` starts it" in lab.lab(command, fails=True)
        for _ in range(2):
            log.unlink()
            assert "3 nodes ready" in lab.lab("start")
            for address in addresses:
                with socket.create_connection((address, 18473), 10) as connection:
                    connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
                    assert b"200" in connection.recv(99)
            lab.until(log.exists, "the task's start")
            cluster.end_processes(lab.directory)


def test_start_without_a_name_starts_all_nodes_that_are_not_running(lab: Commands) -> None:
    lab.lab("kill", "manager2")

    lab.lab("start")

    assert {node["state"] for node in lab.status().values()} == {"Ready"}


def test_sigterm_removes_a_lab_that_is_being_made(short_tmp: Path) -> None:
    directory = short_tmp / "lab"
    with subprocess.Popen([*cluster.program(), "lab", "up", "--runtime=process", f"--dir={directory}"]) as up:
        Commands.until((directory / "manager1/daemon.log").exists, "a daemon")
        up.terminate()

    assert cluster.traces(directory) == []


def _node_status(lab: Commands, name: str) -> str:
    return next(str(row["Status"]) for row in lab.rows("node", "ls") if row["Hostname"] == name)


def test_a_daemon_that_ended_by_itself_shows_as_killed(lab: Commands) -> None:
    node = layout.load(lab.directory).node("manager3")

    lab.kill_daemon("manager3", signal.SIGTERM)

    lab.until(lambda: lab.status()["manager3"]["state"] == "killed", "the node gone")
    assert not node.socket.exists()
    assert json.loads(lab.lab("status", "--format", "json"))["nodes"][2]["name"] == "manager3"


async def test_a_node_that_starts_too_slowly_is_named_and_nothing_is_left(tmp_path, monkeypatch):
    monkeypatch.setattr(cluster, "UP_TIMEOUT_SECONDS", 0.001)

    with pytest.raises(SwarmletError, match=r"^manager1: "):
        await cluster.up(tmp_path / "lab", managers=1, workers=0, runtime="process")

    assert cluster.traces(tmp_path / "lab") == []


async def test_a_stop_reaches_a_program_even_if_its_child_is_signalled_first(short_tmp, monkeypatch):
    send = processes.send

    def send_slowly(pids, number):
        for pid in sorted(pids, reverse=True):
            send([pid], number)
            time.sleep(0.05)

    with running_lab("--managers", "1") as lab:
        log = short_tmp / "log"
        lab.create("db", "db", "sh", "-c", SAVING, str(log))
        monkeypatch.setattr(processes, "send", send_slowly)

        await power.stop(cluster.Lab.load(lab.directory))

        assert log.read_text().split()[-1] == "saved"
