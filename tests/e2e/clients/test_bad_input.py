"""Wrong input and broken surroundings: a clear error, nothing half-done, the daemon alive where it can be."""

import socket

import pytest

from swarmlet.api import pb
from swarmlet.api.v1.control_pb2_grpc import ControlStub
from swarmlet.transport.ttrpc.blocking import CallFailed
from tests.e2e.labs import Commands, Daemons
from tests.torture.disks import Disk, DiskMissing, place


def init(commands: Commands) -> tuple[str, str, str]:
    """Makes a swarm; its worker token, manager token and join address."""
    commands.swarmlet("swarm", "init")
    output = commands.swarmlet("swarm", "join-token", "worker")
    address = output.split()[-1]
    worker = commands.swarmlet("swarm", "join-token", "-q", "worker").strip()
    manager = commands.swarmlet("swarm", "join-token", "-q", "manager").strip()
    return worker, manager, address


# ---- joining -----------------------------------------------------------


def test_a_join_with_a_wrong_token_is_refused_and_the_right_one_still_works(daemons: Daemons) -> None:
    first, second = daemons.ready("manager1"), daemons.ready("manager2")
    _, manager, address = init(first)
    head, _, secret = manager.rpartition("-")
    wrong = f"{head}-{secret[::-1]}"

    output = second.swarmlet("swarm", "join", "--token", wrong, address, fails=True)

    assert "token" in output
    assert secret not in output
    second.swarmlet("swarm", "join", "--token", manager, address)
    assert len(first.rows("node", "ls")) == 2


def test_a_token_of_another_cluster_is_refused_before_it_is_sent(daemons: Daemons) -> None:
    first, second, third = (daemons.ready(f"manager{i}") for i in (1, 2, 3))
    _, _, address = init(first)
    _, foreign, _ = init(second)

    output = third.swarmlet("swarm", "join", "--token", foreign, address, fails=True)

    assert output.strip()
    assert len(first.rows("node", "ls")) == 1


def test_a_worker_token_joins_a_worker_that_cannot_manage_the_swarm(daemons: Daemons) -> None:
    first, second = daemons.ready("manager1"), daemons.ready("manager2")
    worker, _, address = init(first)

    output = second.swarmlet("swarm", "join", "--token", worker, address)

    assert "as a worker" in output
    assert "manager" in second.swarmlet("node", "ls", fails=True)


def test_a_rotated_token_no_longer_works(daemons: Daemons) -> None:
    first, second = daemons.ready("manager1"), daemons.ready("manager2")
    _, manager, address = init(first)
    first.swarmlet("swarm", "join-token", "--rotate", "-q", "manager")

    output = second.swarmlet("swarm", "join", "--token", manager, address, fails=True)

    assert "token" in output


def test_a_join_with_a_malformed_token_is_refused(daemons: Daemons) -> None:
    commands = daemons.ready("manager1")

    output = commands.swarmlet("swarm", "join", "--token", "hello", "127.0.0.1:2377", fails=True)

    assert "token" in output


def test_a_join_to_an_unreachable_address_fails_and_the_node_can_still_init(daemons: Daemons) -> None:
    first, second = daemons.ready("manager1"), daemons.ready("manager2")
    _, manager, _ = init(first)
    nobody = f"{daemons.nodes['manager3'].address}:2377"

    output = second.swarmlet("swarm", "join", "--token", manager, nobody, fails=True)

    assert nobody.partition(":")[0] in output
    second.swarmlet("swarm", "init")


def test_a_node_joins_only_one_swarm(daemons: Daemons) -> None:
    first = daemons.ready("manager1")
    _, manager, address = init(first)

    assert "already part of a swarm" in first.swarmlet("swarm", "init", fails=True)
    assert "already part of a swarm" in first.swarmlet(
        "swarm", "join", "--token", manager, address, fails=True
    )


def test_swarm_commands_outside_a_swarm_print_a_remedy(daemons: Daemons) -> None:
    commands = daemons.ready("manager1")

    output = commands.swarmlet("service", "ls", fails=True)

    assert "swarm init" in output and "swarm join" in output


def test_init_with_an_unreachable_advertise_address_warns_and_succeeds(daemons: Daemons) -> None:
    """As a public one in front of a host in a cloud, which does not lead back from the host."""
    commands = daemons.ready("manager1")
    elsewhere = daemons.nodes["manager2"].address

    output = commands.swarmlet("swarm", "init", "--advertise-addr", elsewhere, errors=True)

    assert f"WARNING: this node cannot reach itself at {elsewhere}:2377" in output
    commands.create("web")
    assert [node["Status"] for node in commands.rows("node", "ls")] == ["Ready"]


# ---- a daemon's surroundings --------------------------------------------


def test_a_second_daemon_on_the_same_state_directory_refuses_to_start(daemons: Daemons) -> None:
    first = daemons.ready("manager1")

    second = daemons.start("manager2", state_of="manager1")

    _, output = second.communicate(timeout=60)
    assert second.returncode != 0
    assert "in use by another swarmlet daemon" in output
    first.swarmlet("swarm", "init")


def test_a_second_daemon_on_the_same_socket_refuses_to_start(daemons: Daemons) -> None:
    first = daemons.ready("manager1")

    second = daemons.start("manager2", socket=daemons.nodes["manager1"].socket)

    _, output = second.communicate(timeout=60)
    assert second.returncode != 0
    assert "another swarmlet daemon answers" in output
    first.swarmlet("swarm", "init")


def test_init_reports_a_cluster_port_in_use_and_can_be_retried(daemons: Daemons) -> None:
    commands = daemons.ready("manager1")
    address = daemons.nodes["manager1"].address

    with socket.create_server((address, 2377)):
        output = commands.swarmlet("swarm", "init", fails=True)

    assert f"{address}:2377" in output
    commands.swarmlet("swarm", "init")


def test_a_damaged_membership_file_stops_the_daemon_with_an_error_that_names_it(daemons: Daemons) -> None:
    path = daemons.nodes["manager1"].state_dir / "node.json"
    path.parent.mkdir(parents=True)
    path.write_text('{"node_id": ')

    process = daemons.start("manager1")

    _, output = process.communicate(timeout=60)
    assert process.returncode != 0
    assert str(path) in output and "damaged" in output
    assert "Traceback" not in output
    host = daemons.nodes["manager1"].host
    assert str(path) in Commands(daemons.directory, host=host).swarmlet("node", "ls", fails=True)


def test_the_next_command_reports_that_a_full_disk_stopped_the_manager(daemons: Daemons) -> None:
    node = daemons.nodes["manager1"]
    disk = Disk(place() / f"{daemons.directory.name}.disk", node.state_dir, size_bytes=16 << 20)
    try:
        disk.make()
        commands = daemons.ready("manager1")
        init(commands)
        disk.fill()
        control = ControlStub(commands.channel("manager1"))
        with pytest.raises(CallFailed):
            for number in range(16):
                spec = pb.ConfigSpec(name=f"large{number}", data=bytes(900_000))
                control.CreateConfig(pb.CreateConfigRequest(operation_id=spec.name, spec=spec))

        output = commands.swarmlet("node", "ls", fails=True)

        assert f"cannot write its log: No space left on device ({node.state_dir})" in output
    except DiskMissing as reason:
        pytest.skip(str(reason))
    finally:
        daemons.end()
        disk.remove()


def test_a_damaged_raft_log_stops_the_daemon_with_an_error(daemons: Daemons) -> None:
    commands = daemons.ready("manager1")
    init(commands)
    commands.create("kept")
    daemons.kill("manager1")
    journal = daemons.nodes["manager1"].state_dir / "raft"
    for path in journal.rglob("*"):
        if path.is_file() and path.stat().st_size > 2000:
            data = bytearray(path.read_bytes())
            # In the middle: a torn end would be a crash's, and is cut off.
            data[len(data.rstrip(b"\0")) // 3] ^= 0xFF
            path.write_bytes(bytes(data))

    process = daemons.start("manager1")

    _, output = process.communicate(timeout=60)
    assert process.returncode != 0
    assert str(daemons.directory) in output
    assert "Traceback" not in output


def test_an_unwritable_state_directory_is_named_in_the_error(daemons: Daemons) -> None:
    daemons.nodes["manager1"].directory.mkdir()
    daemons.nodes["manager1"].state_dir.write_text("a file")

    process = daemons.start("manager1")

    _, output = process.communicate(timeout=60)
    assert process.returncode != 0
    assert str(daemons.nodes["manager1"].state_dir) in output


def test_a_command_reports_that_no_daemon_is_running(daemons: Daemons) -> None:
    commands = Commands(daemons.directory, host=daemons.nodes["manager1"].host)

    assert "Is the swarmlet daemon running" in commands.swarmlet("node", "ls", fails=True)


# ---- services -----------------------------------------------------------


def test_service_ps_reports_a_command_that_does_not_exist(healthy_lab: Commands) -> None:
    healthy_lab.swarmlet(
        "service", "create", "-d", "--name", "absent", "--restart-condition", "none", "x", "/no/such/program"
    )

    healthy_lab.until(
        lambda: "no such file" in healthy_lab.swarmlet("service", "ps", "--no-trunc", "absent"), "the reason"
    )


def test_service_ps_reports_the_status_of_a_command_that_exits_at_once(healthy_lab: Commands) -> None:
    healthy_lab.swarmlet(
        *("service", "create", "-d", "--name", "quits", "--restart-condition", "on-failure"),
        *("--restart-max-attempts", "2", "--restart-delay", "0s", "x", "sh", "-c", "exit 3"),
    )

    healthy_lab.until(lambda: len(_failed(healthy_lab, "quits")) == 3, "the first attempt and two more")
    assert all("(3)" in task["Error"] for task in _failed(healthy_lab, "quits"))


def test_service_ps_reports_a_constraint_that_no_node_meets(healthy_lab: Commands) -> None:
    healthy_lab.swarmlet(
        "service", "create", "-d", "--name", "nowhere", "--constraint", "node.labels.moon==full", "x", "true"
    )

    healthy_lab.until(
        lambda: "no suitable node" in healthy_lab.swarmlet("service", "ps", "--no-trunc", "nowhere"),
        "the reason",
    )
    healthy_lab.swarmlet("service", "ls")


def test_a_second_service_with_the_same_published_port_is_refused(healthy_lab: Commands) -> None:
    healthy_lab.create("first", "--no-port-check", "--publish", "18090:80", "x", "sleep", "100")

    output = healthy_lab.swarmlet(
        "service", "create", "--name", "second", "--publish", "18090:80", "x", "sleep", "100", fails=True
    )

    assert "18090" in output
    assert "second" not in healthy_lab.swarmlet("service", "ls")


def test_a_duplicate_name_is_refused(healthy_lab: Commands) -> None:
    healthy_lab.create("unique")

    assert "unique" in healthy_lab.swarmlet("service", "create", "--name", "unique", "x", "true", fails=True)


def test_wrong_flag_values_are_named(healthy_lab: Commands) -> None:
    for flags in (
        ("--replicas", "many"),
        ("--replicas", "-1"),
        ("--publish", "99999:80"),
        ("--update-order", "sideways"),
        ("--restart-condition", "sometimes"),
        ("--constraint", "node.hostname"),
        ("--limit-memory", "lots"),
        ("--mode", "everywhere"),
    ):
        output = healthy_lab.swarmlet("service", "create", *flags, "--name", "wrong", "x", "true", fails=True)
        assert flags[0].removeprefix("--") in output or flags[1] in output, (flags, output)
    assert "wrong" not in healthy_lab.swarmlet("service", "ls")


def test_a_privileged_service_is_refused_until_the_swarm_allows_it(healthy_lab: Commands) -> None:
    create = ("service", "create", "-d", "--replicas", "0", "--name", "strong", "--privileged", "x", "true")

    output = healthy_lab.swarmlet(*create, fails=True)
    assert '"swarmlet swarm update --allow privileged"' in output

    healthy_lab.swarmlet("swarm", "update", "--allow", "privileged")
    healthy_lab.swarmlet(*create)
    healthy_lab.swarmlet("swarm", "update", "--allow", "none")


def test_commands_on_an_unknown_service_fail_and_name_it(healthy_lab: Commands) -> None:
    for words in (
        ("scale", "ghost=2"),
        ("update", "ghost"),
        ("rm", "ghost"),
        ("ps", "ghost"),
        ("logs", "ghost"),
    ):
        assert "ghost" in healthy_lab.swarmlet("service", *words, fails=True)


def _failed(commands: Commands, service: str) -> list[dict[str, str]]:
    return [t for t in commands.tasks(service, running=False) if t["CurrentState"].startswith("Failed")]
