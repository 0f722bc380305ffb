"""Managers whose disks lost acknowledged writes, and joins that a crash interrupts."""

import re
import shlex
import shutil
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from swarmlet.api import pb
from swarmlet.api.v1.control_pb2_grpc import ControlStub
from swarmlet.node.state.keys import ManagerKeys
from swarmlet.raft.state import MEMBERSHIP
from swarmlet.raft.wal import Journal, JournalCorrupt
from tests.e2e.labs import Commands, Daemons

NAMES = ("manager1", "manager2", "manager3")


def swarm_of(daemons: Daemons, count: int) -> list[Commands]:
    nodes = [daemons.ready(name) for name in NAMES[:count]]
    nodes[0].swarmlet("swarm", "init")
    for node in nodes[1:]:
        node.swarmlet(*join_words(daemons, nodes[0]))
    return nodes


def join_words(daemons: Daemons, first: Commands) -> tuple[str, ...]:
    token = first.swarmlet("swarm", "join-token", "-q", "manager").strip()
    return ("swarm", "join", "--token", token, daemons.nodes["manager1"].cluster_address)


def create_configs(node: Commands, name: str, prefix: str, count: int) -> None:
    control = ControlStub(node.channel(name))
    for number in range(count):
        spec = pb.ConfigSpec(name=f"{prefix}{number}", data=b"x" * 500)
        control.CreateConfig(pb.CreateConfigRequest(spec=spec))


def configs(node: Commands) -> set[str]:
    return set(node.swarmlet("--timeout", "60s", "config", "ls", "--format", "{{.Name}}").split())


def zero_the_end(daemons: Daemons, name: str) -> bytes:
    path = daemons.nodes[name].state_dir / "raft" / "journal"
    whole = path.read_bytes()
    path.write_bytes(whole.rstrip(b"\0")[:-4096].ljust(len(whole), b"\0"))
    return path.read_bytes()


def refusal(daemons: Daemons, name: str) -> str:
    process = daemons.start(name)
    output = process.communicate(timeout=90)[1]
    assert process.returncode == 1, output
    assert "Traceback" not in output
    return output.splitlines()[-1]


def follow_advice(node: Commands, output: str, flag: str) -> str:
    (command,) = re.findall(rf'"swarmlet (system repair [^"]*{flag})"', output)
    return node.swarmlet(*shlex.split(command))


def test_a_sole_manager_that_lost_writes_starts_only_after_force_new_cluster(daemons: Daemons) -> None:
    (node,) = swarm_of(daemons, 1)
    create_configs(node, "manager1", "c", 20)
    daemons.kill("manager1")
    damaged = zero_the_end(daemons, "manager1")

    output = refusal(daemons, "manager1")
    assert "has lost writes that this manager had acknowledged" in output
    assert "has lost writes" in node.swarmlet("config", "ls", fails=True)
    report = follow_advice(node, output, "--force-new-cluster")

    assert re.search(r"Log entries \d+ to \d+ are lost", report)
    (kept,) = daemons.nodes["manager1"].state_dir.glob("raft.damaged-*/journal")
    assert kept.read_bytes() == damaged
    assert 10 < len(configs(daemons.ready("manager1"))) < 20
    create_configs(node, "manager1", "later", 1)


@pytest.mark.slow
def test_a_sole_manager_without_its_log_can_be_reset_and_restored(daemons: Daemons) -> None:
    (node,) = swarm_of(daemons, 1)
    create_configs(node, "manager1", "c", 1)
    backup = str(daemons.directory / "backup")
    node.swarmlet("system", "backup", "--insecure", backup)
    daemons.kill("manager1")
    shutil.rmtree(daemons.nodes["manager1"].state_dir / "raft")

    follow_advice(node, refusal(daemons, "manager1"), "--reset")
    daemons.ready("manager1")
    node.swarmlet("swarm", "leave", "--force")
    node.swarmlet("system", "restore", backup)

    assert configs(node) == {"c0"}


def test_a_manager_that_lost_writes_catches_up_and_votes_after_a_reset(daemons: Daemons) -> None:
    first, second, _ = swarm_of(daemons, 3)
    create_configs(first, "manager1", "c", 20)
    written = configs(second)
    daemons.kill("manager2")
    zero_the_end(daemons, "manager2")

    follow_advice(second, refusal(daemons, "manager2"), "--reset")

    assert configs(daemons.ready("manager2")) == written
    daemons.kill("manager1")
    assert configs(second) == written


def test_a_manager_stops_if_the_others_lost_committed_writes_and_can_restore_them(
    daemons: Daemons,
) -> None:
    first, second, _ = swarm_of(daemons, 3)
    raft, old = daemons.nodes["manager2"].state_dir / "raft", daemons.directory / "old"
    daemons.kill("manager2")
    daemons.kill("manager3")
    shutil.copytree(raft, old)
    daemons.ready("manager2")
    configs(first)
    create_configs(first, "manager1", "c", 5)
    daemons.kill("manager1")
    daemons.kill("manager2")
    shutil.rmtree(raft)
    old.rename(raft)
    daemons.ready("manager2")
    daemons.ready("manager3")
    assert configs(second) == set()

    output = refusal(daemons, "manager1")

    assert "lacks acknowledged changes that this manager has" in output
    assert refusal(daemons, "manager1") == output
    state = str(daemons.nodes["manager1"].state_dir)
    assert "lacks acknowledged" in first.swarmlet("system", "check", "--state-dir", state, fails=True)
    follow_advice(first, output, "--force-new-cluster")
    assert len(configs(daemons.ready("manager1"))) == 5
    first.until(lambda: "Is Manager: false" in second.swarmlet("system", "info"), "the other one a worker")


@pytest.mark.slow
def test_an_old_manager_that_returns_at_a_new_address_sets_its_log_aside(daemons: Daemons) -> None:
    first, _ = swarm_of(daemons, 2)
    daemons.kill("manager2")
    first.swarmlet("swarm", "init", "--force-new-cluster")
    moved = daemons.nodes["manager3"].cluster_address

    daemons.ready("manager2", flags=("--listen-addr", moved, "--advertise-addr", moved))

    kept = daemons.nodes["manager2"].state_dir / "raft.before" / "journal"
    first.until(kept.exists, "the old log kept aside")


def test_a_joining_manager_stays_when_the_leader_dies_after_counting_its_vote(daemons: Daemons) -> None:
    leader = daemons.start("manager1")
    second = daemons.ready("manager2")
    first = Commands(daemons.directory, host=daemons.nodes["manager1"].host)
    first.until(daemons.nodes["manager1"].socket.exists, "a daemon that listens")
    first.swarmlet("swarm", "init")
    state = daemons.nodes["manager1"].state_dir
    keys = ManagerKeys.load(state / "keys", "").ring
    joined = threading.Event()

    def kill_at_the_membership_entry() -> None:
        while not joined.is_set():
            try:
                journal = Journal(state / "raft" / "journal", keys, read_only=True)
            except JournalCorrupt:
                continue
            journal.close()
            if sum(command[:1] == MEMBERSHIP for command, _, _ in journal[:]) == 2:
                break
        leader.send_signal(signal.SIGKILL)

    with ThreadPoolExecutor() as pool:
        pool.submit(kill_at_the_membership_entry)
        try:
            second.swarmlet(*join_words(daemons, first))
        except AssertionError as error:
            # The leader was killed before it answered, as it is most of the time.
            assert "stays in the swarm and keeps trying" in str(error)
        finally:
            joined.set()
    daemons.kill("manager1")
    daemons.ready("manager1")

    assert configs(second) == set()
    first.until(
        lambda: sorted(row["ManagerStatus"] for row in first.rows("node", "ls")) == ["Leader", "Reachable"],
        "two managers",
    )
