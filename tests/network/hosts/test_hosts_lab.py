"""A lab whose nodes are hosts with engines of their own: one for all tests, which run in the file's order."""

import hashlib
import signal
import subprocess
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import docker
import pytest

from swarmlet.lab import cluster, example, hosts, layout, processes
from swarmlet.runtime import procfs
from tests import debians
from tests.e2e import canary
from tests.e2e.labs import Commands, running_lab
from tests.engine.engine import EngineMissing, root_file_system

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(180)]

IMAGE = "lab-test:1"
LATER_IMAGE = "lab-test:2"
NODES = ("manager1", "manager2", "manager3")


@dataclass
class HostsLab:
    commands: Commands
    image_file: Path

    @property
    def here(self) -> cluster.Lab:
        return cluster.Lab.load(self.commands.directory)

    def on(self, node: str, *command: str) -> str:
        return self.commands.lab("exec", node, "--", *command).strip()

    def containers(self, node: str) -> dict[str, str]:
        """Name and state of all containers of a host, by the word of its engine."""
        found = self.send_request(node, lambda engine: engine.containers(all=True))
        return {each["Names"][0]: each["State"] for each in found}

    def running(self, node: str) -> list[str]:
        return [name for name, state in self.containers(node).items() if state == "running"]

    def images(self, node: str) -> set[str]:
        return {
            tag
            for each in self.send_request(node, lambda engine: engine.images())
            for tag in each["RepoTags"]
        }

    def send_request(self, node: str, question: Any) -> Any:
        engine = docker.APIClient(f"unix://{self.commands.directory / node / 'docker.sock'}", version="auto")
        try:
            return question(engine)
        finally:
            engine.close()

    def follower(self) -> str:
        """One that runs a replica, after everything that was to stop has stopped."""

        def replicas() -> list[str]:
            """Their nodes, if nothing else runs anywhere."""
            tasks = {f"/{row['Name']}.{row['ID']}": row["Node"] for row in self.commands.tasks("web")}
            running = {name for node in NODES for name in self.running(node)}
            return list(tasks.values()) if len(tasks) == 3 and running == tasks.keys() else []

        leader = self.commands.leader()
        return next(node for node in self.commands.until(replicas, "all replicas") if node != leader)

    def until_ready(self, node: str) -> None:
        self.commands.until(lambda: self.commands.status()[node]["state"] == "Ready", f"{node} is ready")
        self.commands.until(lambda: bool(self.commands.nodes(node)), f"{node} knows the leader")


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HostsLab]:
    """Three hosts with an image and a replica each."""
    file = tmp_path_factory.mktemp("image") / "image.tar"
    try:
        file.write_bytes(root_file_system())
    except EngineMissing as reason:
        pytest.skip(str(reason))
    with running_lab("--managers", "3", "--hosts", runtime="docker") as commands:
        commands.lab("image", "load", str(file), "--name", IMAGE)
        commands.create("web", IMAGE, "sleep", "3600", replicas=3)
        yield HostsLab(commands, file)


def test_every_host_runs_its_replica_on_its_own_engine(lab: HostsLab) -> None:
    by_node = [lab.running(node) for node in NODES]

    assert [len(names) for names in by_node] == [1, 1, 1]
    assert len({name for names in by_node for name in names}) == 3


def test_exec_runs_in_the_namespaces_of_the_host(lab: HostsLab) -> None:
    address = lab.commands.status()["manager2"]["address"]

    assert lab.on("manager2", "hostname") == "manager2"
    assert f"inet {address}/24" in lab.on("manager2", "ip", "-4", "addr", "show", "eth0")
    assert "hostinit" in lab.on("manager2", "cat", "/proc/1/cmdline")
    assert lab.on("manager2", "sh", "-c", "echo $DOCKER_HOST").endswith("/manager2/docker.sock")


def test_hosts_and_the_machine_reach_a_host_at_its_address(lab: HostsLab) -> None:
    address = lab.commands.status()["manager1"]["address"]
    connect = ["python3", "-c", f"import socket; socket.create_connection(('{address}', 2377), 20)"]

    assert lab.on("manager2", *connect) == ""
    assert subprocess.run(connect, check=False).returncode == 0


def test_a_secret_exists_only_in_memory_on_the_host_that_runs_its_task(lab: HostsLab) -> None:
    password = canary.fresh()
    lab.commands.swarmlet("secret", "create", "password", "-", stdin=password)
    secret = ("--secret", "source=password,uid=100,gid=101,mode=0400", "--user", "web")
    read = (
        "busybox sha256sum /run/secrets/password; stat -c '%u %g %a' /run/secrets/password; exec sleep 3600"
    )
    lab.commands.create("reader", "--constraint", "node.hostname==manager2", *secret, IMAGE, "sh", "-c", read)

    desired = [f"{hashlib.sha256(password.encode()).hexdigest()}  /run/secrets/password", "100 101 400"]
    lab.commands.until(
        lambda: lab.commands.swarmlet("service", "logs", "--raw", "reader").splitlines() == desired,
        "the secret in the container",
    )
    # The hosts' state, logs, engines and containers; a host's memory is the machine's.
    (held,) = canary.files_with(password, lab.commands.directory, canary.MEMORY)
    assert held.is_relative_to(canary.MEMORY) and lab.commands.tasks("reader")[0]["ID"] in held.parts
    assert canary.processes_with(password) == []
    for node in NODES:
        inspected = lab.send_request(
            node, lambda engine: [engine.inspect_container(c["Id"]) for c in engine.containers(all=True)]
        )
        assert inspected and password not in str(inspected)

    lab.commands.swarmlet("service", "rm", "reader")
    lab.commands.until(lambda: not canary.files_with(password, canary.MEMORY), "the file gone with its task")


def test_a_partitioned_host_has_no_connectivity_until_it_is_healed(lab: HostsLab) -> None:
    victim = lab.follower()

    lab.commands.lab("cut", victim)

    assert lab.commands.status()[victim]["state"] == "cut"
    assert lab.on(victim, "cat", "/sys/class/net/eth0/carrier") == "0"
    lab.commands.lab("heal", victim)
    assert lab.on(victim, "cat", "/sys/class/net/eth0/carrier") == "1"
    lab.until_ready(victim)


def test_pausing_a_host_freezes_its_containers(lab: HostsLab) -> None:
    victim = lab.follower()

    lab.commands.lab("pause", victim)

    commands = {Path(f"/proc/{pid}/comm").read_text().strip() for pid in lab.here.pids(victim)}
    assert {"sleep", "dockerd", "containerd", "swarmlet"} <= commands
    assert all(processes.is_stopped(pid) for pid in lab.here.pids(victim))
    assert "lab resume" in lab.commands.lab("start", victim, fails=True)
    lab.commands.lab("resume", victim)
    lab.until_ready(victim)


def test_a_job_does_all_of_its_work_once_through_the_death_of_its_leader(
    lab: HostsLab, tmp_path: Path
) -> None:
    leader = lab.commands.leader()
    tmp_path.chmod(0o777)
    work = (
        "[ $SLOT -le 4 ] || until [ -e /work/go ]; do busybox usleep 50000; done; echo $SLOT >> /work/ledger"
    )
    lab.commands.swarmlet(
        *("service", "create", "-d", "--name", "job", "--mode", "replicated-job", "--replicas", "10"),
        *("--max-concurrent", "2", "--no-resolve-image", "--constraint", f"node.hostname!={leader}"),
        *("--mount", f"type=bind,source={tmp_path},target=/work", "--env", "SLOT={{.Task.Slot}}"),
        *(IMAGE, "sh", "-c", work),
    )
    ledger = tmp_path / "ledger"
    lab.commands.until(lambda: ledger.exists() and len(ledger.read_text().split()) == 4, "some of the work")

    lab.commands.kill_daemon(leader)
    lab.commands.use_live_manager()
    (tmp_path / "go").touch()

    lab.commands.until(lambda: lab.commands.replicas("job") == "0/2 (10/10 completed)", "all of the work")
    assert sorted(map(int, ledger.read_text().split())) == list(range(1, 11))
    lab.commands.swarmlet("service", "rm", "job")
    lab.commands.lab("start", leader)
    lab.until_ready(leader)


def test_a_killed_host_has_its_tasks_replaced_and_boots_again_with_its_data(lab: HostsLab) -> None:
    victim = lab.follower()
    had = lab.running(victim)

    lab.commands.lab("kill", victim)

    assert lab.here.pids(victim) == frozenset()
    lab.commands.use_live_manager()
    others = [name for name in NODES if name != victim]
    lab.commands.until(lambda: sum(len(lab.running(node)) for node in others) == 3, "a replacement")
    lab.commands.lab("image", "load", str(lab.image_file), "--name", LATER_IMAGE)
    assert all(LATER_IMAGE in lab.images(node) for node in others)
    lab.commands.lab("cut", victim)
    lab.commands.lab("heal", victim)
    lab.commands.lab("start", victim)
    lab.until_ready(victim)
    assert lab.images(victim) == {IMAGE, LATER_IMAGE}
    assert {lab.containers(victim).get(name, "removed") for name in had} <= {"exited", "removed"}


def test_start_restarts_only_the_dead_engine_of_a_running_host(lab: HostsLab) -> None:
    victim = lab.follower()
    first = lab.here.pids(victim)
    lab.on(victim, "sh", "-c", "kill -9 $(cat /run/docker.pid)")

    lab.commands.lab("start", victim)

    assert lab.send_request(victim, lambda engine: engine.ping())
    assert lab.here.daemon_pids(victim) <= first
    assert "running already" in lab.commands.lab("start", victim, fails=True)


@pytest.mark.timeout(600)
def test_the_lab_starts_with_its_data_after_a_stop_and_after_a_reboot(lab: HostsLab) -> None:
    commands, marker = lab.commands, layout.lab_marker(lab.commands.directory)
    saving = "trap 'echo saved >>/data/log; exit' TERM; echo started >>/data/log; sleep 3600 & wait"
    commands.create("db", "--mount", "src=data,dst=/data", IMAGE, "sh", "-c", saving)
    (log,) = commands.directory.glob("*/engine/volumes/data/_data/log")

    commands.lab("stop")

    assert [trace for trace in cluster.traces(commands.directory) if not trace.startswith("/")] == []
    commands.lab("start")
    commands.until(lambda: log.read_text().split() == ["started", "saved", "started"], "the first start")
    processes.kill_all(lambda: processes.marked(marker))
    commands.lab("start")
    commands.until(lambda: log.read_text().split().count("started") == 3, "the second start")
    commands.until(lambda: commands.replicas("web") == "3/3", "all replicas")


@pytest.mark.timeout(600)
def test_the_suggested_example_service_answers_and_does_so_right_after_a_lab_start(lab: HostsLab) -> None:
    commands = lab.commands
    load, create = example.suggestions_without_registry(commands.directory)
    image_load = [*cluster.program(), "lab", "image", "load", "--dir", str(commands.directory)]
    subprocess.run([*image_load, *load], check=True)
    commands.swarmlet(*("suggested" if word == "web" else word for word in create))
    commands.lab("stop")

    commands.lab("start")

    for node in lab.here.layout.nodes:
        with closing(HTTPConnection(node.address, example.PUBLISHED_PORT, timeout=10)) as connection:
            connection.request("GET", "/")
            assert connection.getresponse().read().startswith(b"web version 1")


def test_lab_down_leaves_nothing_even_if_the_labs_files_are_missing(lab: HostsLab) -> None:
    directory = lab.commands.directory
    pids = frozenset[int]().union(*(lab.here.pids(name) for name in NODES))
    its = {process for process in procfs.living_processes() if process.pid in pids}
    (directory / "lab.json").unlink()
    # Its engine still writes there, and makes the directories again that it misses.
    (directory / "manager1").rename(directory.parent / "moved away")
    (directory / "manager1" / "engine").mkdir(parents=True, exist_ok=True)

    lab.commands.lab("down")

    assert cluster.traces(directory) == []
    assert str(directory) not in Path("/proc/self/mountinfo").read_text()
    # Not by their pids, which others may have by now.
    assert its and its.isdisjoint(procfs.living_processes())
    assert not directory.exists()


def test_lab_down_cleans_up_after_a_killed_lab_up(
    tmp_path_factory: pytest.TempPathFactory, lab: HostsLab
) -> None:
    directory = lab.commands.directory
    options = ("--hosts", *debians.lab_options(), "--managers", "2", "--dir", str(directory))
    up = subprocess.Popen(
        [*cluster.program(), "lab", "up", *options],
        stdout=subprocess.DEVNULL,
    )
    try:
        marker = layout.lab_marker(directory)
        lab.commands.until(lambda: len(hosts.first_processes(processes.marked(marker))) > 0, "a host")
    finally:
        up.send_signal(signal.SIGKILL)
        up.wait()

    lab.commands.lab("down")

    assert cluster.traces(directory) == []
