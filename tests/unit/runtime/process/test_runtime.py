import asyncio
import errno
import os
import resource
import shutil
import signal
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from swarmlet.api import pb
from swarmlet.runtime import early_checks, procfs
from swarmlet.runtime.base import Runtime, TaskFailed, TaskInterrupted, TaskRejected
from swarmlet.runtime.process import runtime as process
from swarmlet.runtime.process.logs import LogClock
from swarmlet.runtime.process.runtime import ProcessController
from swarmlet.runtime.process.supervisor import Program, run_briefly
from tests.unit.runtime.builders import RESOURCES, eventually, make_task, no_progress
from tests.unit.runtime.processes import Daemon, exit_code_of, is_running, output_of, pid_of, started

ONLY_HERE = f"t{os.getpid()}"
"""A task whose files are looked for among those of others."""


async def test_describe_reports_hostname_platform_and_cpus(daemon: Daemon) -> None:
    runtime: Runtime = daemon()

    description = await runtime.describe()

    assert description.hostname == "host1"
    assert description.engine.runtime == "process"
    assert description.platform.os == "linux"
    assert description.resources.nano_cpus >= 10**9


async def test_exit_code_zero_completes_the_task(daemon: Daemon) -> None:
    controller = await started(daemon(), make_task("t1", "sh", "-c", "echo hello; echo sorry >&2"))

    await controller.wait()

    assert sorted((await output_of(controller)).split()) == ["hello", "sorry"]


async def test_non_zero_exit_code_fails_the_task_with_dockers_message(daemon: Daemon) -> None:
    controller = await started(daemon(), make_task("t1", "sh", "-c", "exit 3"))

    with pytest.raises(TaskFailed, match=r"^task: non-zero exit \(3\)$") as failure:
        await controller.wait()

    assert failure.value.exit_code == 3
    assert exit_code_of(controller) == 3


async def test_unsupported_fields_cause_a_warning_only_if_they_have_a_value(daemon: Daemon) -> None:
    plain = make_task("t1", "true")
    plain.spec.container_spec.init = False
    plain.spec.container_spec.dns_config.SetInParent()
    demanding = make_task("t2", "true")
    demanding.spec.container_spec.read_only = True

    with capture_logs() as logs:
        for task in (plain, demanding):
            await (await started(daemon(), task)).wait()

    assert [log["fields"] for log in logs if "without effect" in log["event"]] == [["read_only"]]


async def test_command_and_args_are_one_command_line(daemon: Daemon) -> None:
    task = make_task("t1", "two words", command=["printf", "<%s>"])

    controller = await started(daemon(), task)
    await controller.wait()

    assert await output_of(controller) == "<two words>"


async def test_environment_has_the_task_service_and_node_variables(daemon: Daemon) -> None:
    task = make_task("t1", "env", env=["GREETING=hi {{.Task.Slot}}", "my.prop=x", "MARK=mine", "stat=here"])
    controller = await started(daemon(), task)

    await controller.wait()

    lines = (await output_of(controller)).split("\n")
    for expected in (
        "GREETING=hi 1", "my.prop=x", "MARK=mine", "stat=here", "SWARMLET_TASK_ID=t1",
        "SWARMLET_TASK_NAME=web.1.t1",
        "SWARMLET_SERVICE_NAME=web", "SWARMLET_NODE_ID=node1", "SWARMLET_NODE_HOSTNAME=host1",
    ):  # fmt: skip
        assert expected in lines
    assert any(line.startswith("SWARMLET_TASK_ADDRESS=127.") for line in lines)


async def test_environment_variables_do_not_appear_on_any_command_line(daemon: Daemon) -> None:
    task = make_task("t1", "sleep", "600", env=["my.password=hunter2", "PASSWORD=hunter2"])
    controller = await started(daemon(), task)
    program = procfs.read_record(pid_of(controller))
    assert program is not None

    async def runs() -> bool:
        return command_line(program.pid).split(b"\0")[0].endswith(b"sleep")

    await eventually(runs)

    assert b"hunter2" not in command_line(program.parent)
    assert b"my.password=hunter2" in Path(f"/proc/{program.pid}/environ").read_bytes().split(b"\0")


def command_line(pid: int) -> bytes:
    """What every user of the machine may read."""
    return Path(f"/proc/{pid}/cmdline").read_bytes()


async def test_every_program_inherits_the_labs_marker_variable(daemon: Daemon) -> None:
    controller = await started(daemon(), make_task("t1", "sh", "-c", "echo $MARK"))

    await controller.wait()

    assert await output_of(controller) == "lab"


async def test_ports_are_dialled_at_the_tasks_own_address(daemon: Daemon) -> None:
    code = "import socket,sys,time; s=socket.create_server((sys.argv[1], 8080)); time.sleep(600)"
    task = make_task("t1", sys.executable, "-c", code, "{{.Task.Address}}")
    task.endpoint.ports.add(target_port=8080, published_port=80)
    controller = await started(daemon(), task)

    [endpoint] = controller.endpoint_addresses()

    async def dials() -> bool:
        try:
            _, writer = await asyncio.open_connection(endpoint.address, endpoint.port)
        except ConnectionRefusedError:
            return False
        writer.close()
        return True

    await eventually(dials)
    assert endpoint.target_port == 8080
    assert endpoint.address != "127.0.0.1"


@pytest.mark.parametrize(
    ("task", "words"),
    [
        (make_task("t1"), "the process runtime needs a command"),
        (make_task("t1", "no-such-program"), r'exec: "no-such-program": executable file not found in \$PATH'),
        (make_task("t1", "/no/such"), 'exec: "/no/such": stat /no/such: no such file or directory'),
        (make_task("t1", "/etc/passwd"), 'exec: "/etc/passwd": permission denied'),
        (make_task("t1", "env", env=["A={{.Nothing}}"]), "can't evaluate field Nothing"),
        (make_task("t1", "env", stop_signal="SIGNOTHING"), "Invalid signal: SIGNOTHING"),
        (make_task("t1", "env", dir="/no/such"), "working directory /no/such does not exist on node host1"),
        (make_task("t1", "env", user="nobody-at-all"), "unable to find user nobody-at-all"),
        (
            make_task("t1", "env", mounts=[pb.Mount(source="/a", target="/b")]),
            "cannot mount bind /a at /b",
        ),
        (
            make_task("t1", "env", secrets=[pb.SecretReference(secret_id="s", secret_name="pw")]),
            "secret pw was not given to this node",
        ),
    ],
)
async def test_a_task_that_can_never_run_is_rejected_with_the_reason(
    daemon: Daemon, task: pb.Task, words: str
) -> None:
    controller = daemon().controller(task, RESOURCES, no_progress)

    with pytest.raises(TaskRejected, match=words):
        await controller.prepare()


async def test_shutdown_sends_the_stop_signal_and_waits(daemon: Daemon) -> None:
    script = "trap 'echo bye; exit 0' USR1; echo ready; while :; do sleep 0.01; done"
    controller = await started(daemon(), make_task("t1", "sh", "-c", script, stop_signal="USR1"))
    await eventually_prints(controller, "ready")

    await controller.shutdown()

    assert exit_code_of(controller) == 0
    assert await output_of(controller) == "ready\nbye"


async def test_shutdown_uses_the_updated_stop_signal_and_grace_period(daemon: Daemon) -> None:
    script = "trap 'sleep 0.2; exit 0' USR1; echo ready; while :; do sleep 0.01; done"
    task = make_task("t1", "sh", "-c", script, stop_grace_period_ns=1)
    controller = await started(daemon(), task)
    await eventually_prints(controller, "ready")

    task.stop_signal, task.stop_grace_period_ns = "USR1", 60 * 10**9
    await controller.shutdown()

    assert exit_code_of(controller) == 0


async def eventually_prints(controller: ProcessController, text: str) -> None:
    async def printed() -> bool:
        return text in await output_of(controller)

    await eventually(printed)


async def test_program_that_ignores_the_stop_signal_is_killed_with_all_its_children(daemon: Daemon) -> None:
    script = "trap '' TERM; sleep 611 & echo child $!; while :; do sleep 0.05; done"
    task = make_task("t1", "sh", "-c", script, stop_grace_period_ns=50_000_000)
    controller = await started(daemon(), task)
    await eventually_prints(controller, "child")
    pids = [pid_of(controller), int((await output_of(controller)).split()[1])]

    await controller.shutdown()

    assert exit_code_of(controller) == 137
    assert [is_running(pid) for pid in pids] == [False, False]


async def test_background_children_do_not_outlive_the_program(daemon: Daemon) -> None:
    controller = await started(daemon(), make_task("t1", "sh", "-c", "sleep 611 & echo $!"))

    await controller.wait()

    assert not is_running(int(await output_of(controller)))


async def test_program_killed_by_somebody_else_fails_the_task(daemon: Daemon) -> None:
    controller = await started(daemon(), make_task("t1", "sleep", "611"))

    os.kill(pid_of(controller), signal.SIGKILL)

    with pytest.raises(TaskFailed, match=r"task: non-zero exit \(137\)"):
        await controller.wait()


async def test_program_ends_if_its_supervisor_is_killed(daemon: Daemon) -> None:
    controller = await started(daemon(), make_task("t1", "sleep", "611"))
    pid = pid_of(controller)
    record = procfs.read_record(pid)
    assert record is not None

    os.kill(record.session, signal.SIGKILL)

    with pytest.raises(TaskFailed, match=r"task: non-zero exit \(137\)"):
        await controller.wait()
    assert not is_running(pid)


@contextmanager
def descriptors_below(limit: int) -> Iterator[None]:
    """This process can open files only with smaller numbers."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


@pytest.mark.integration
async def test_a_task_exit_is_noticed_although_the_daemon_was_out_of_file_descriptors(
    daemon: Daemon, tmp_path: Path
) -> None:
    controller = await started(daemon(), make_task("t1", "sleep", "611"))

    async def ended() -> bool:
        return (tmp_path / "state/tasks/t1/exit").exists()

    with descriptors_below(0):
        os.kill(pid_of(controller), signal.SIGTERM)
        await eventually(ended)
        await asyncio.sleep(0.1)

    async with asyncio.timeout(20):
        with pytest.raises(TaskFailed, match=r"task: non-zero exit \(143\)"):
            await controller.wait()


async def test_logs_stay_limited_after_the_daemon_ran_out_of_file_descriptors(
    daemon: Daemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop, noted = asyncio.get_running_loop(), asyncio.Event()
    failures = [OSError(errno.EMFILE, os.strerror(errno.EMFILE))]

    def note(_: LogClock) -> None:
        if failures:
            raise failures.pop()
        loop.call_soon_threadsafe(noted.set)

    monkeypatch.setattr(LogClock, "note", note)
    monkeypatch.setattr(process, "_LOG_NOTE_SECONDS", 0.01)

    await started(daemon(), make_task("t1", "sleep", "611"))

    async with asyncio.timeout(10):
        await noted.wait()


async def test_a_process_with_an_unreadable_record_does_not_count_as_ended() -> None:
    mine = procfs.read_record(os.getpid())
    assert mine is not None
    last = os.dup(0)
    os.close(last)

    with descriptors_below(last + 1):
        ending = asyncio.create_task(procfs.has_ended(mine))
        await asyncio.sleep(0)

    assert not ending.done()
    ending.cancel()


async def test_the_exit_code_is_known_although_it_cannot_be_written_to_disk(
    daemon: Daemon, tmp_path: Path
) -> None:
    controller = daemon().controller(make_task("t1", "sh", "-c", "exit 7"), RESOURCES, no_progress)
    await controller.prepare()
    (tmp_path / "state/tasks/t1/exit").symlink_to("nowhere/exit")

    await controller.start()

    with pytest.raises(TaskFailed, match=r"task: non-zero exit \(7\)"):
        await controller.wait()


async def test_a_restarted_daemon_adopts_its_running_task(daemon: Daemon) -> None:
    task = make_task("t1", "sleep", "611")
    first = daemon()
    before = await started(first, task)
    pid = pid_of(before)
    await first.close()

    adopted = await started(daemon(), task)

    assert pid_of(adopted) == pid
    os.kill(pid, signal.SIGTERM)
    with pytest.raises(TaskFailed, match=r"task: non-zero exit \(143\)"):
        await adopted.wait()


async def test_a_task_that_died_with_its_daemon_is_not_alive_while_the_processes_are_scanned(
    daemon: Daemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    task = make_task("t1", "sleep", "611")
    first = daemon()
    controller = await started(first, task)
    assert await controller.is_alive()
    await controller.terminate()
    await first.close()

    with monkeypatch.context() as patch:
        patch.setattr(procfs.ProcessTable, "snapshot", lambda _: asyncio.Future())
        second = daemon()
        is_alive = await second.controller(task, RESOURCES, no_progress).is_alive()
        await second.close()

    assert not is_alive


async def test_an_adopted_task_continues_although_its_program_was_removed_from_the_disk(
    daemon: Daemon, tmp_path: Path
) -> None:
    file = Path(shutil.copy("/bin/sleep", tmp_path))
    check = pb.HealthConfig(test=["CMD", "true"], interval_ns=10_000_000)
    task = make_task("t1", str(file), "611", healthcheck=check)
    first = await started(daemon(), task)
    file.unlink()

    successor = await started(daemon(), task)
    execution = await successor.execute(pb.ExecSpec(command=["true"]))

    assert await execution.read() is None
    assert await execution.exit_code() == 0
    assert pid_of(successor) == pid_of(first) > 0
    await execution.close()


async def test_a_restarted_daemon_learns_the_exit_code_of_a_task_that_ended_meanwhile(
    daemon: Daemon, tmp_path: Path
) -> None:
    go = tmp_path / "go"
    task = make_task("t1", "sh", "-c", f"until [ -e {go} ]; do sleep 0.01; done; exit 7")
    first = daemon()
    await started(first, task)
    await first.close()
    go.touch()

    async def ended() -> bool:
        return (tmp_path / "state/tasks/t1/exit").exists()

    await eventually(ended)

    adopted = await started(daemon(), task)

    with pytest.raises(TaskFailed, match=r"task: non-zero exit \(7\)"):
        await adopted.wait()


async def test_a_task_from_an_earlier_boot_is_not_matched_against_current_processes(
    daemon: Daemon, tmp_path: Path
) -> None:
    task = make_task("t1", "sleep", "611")
    first = daemon()
    pid = pid_of(await started(first, task))
    await first.close()
    record = tmp_path / "state/tasks/t1/task.json"
    record.write_text(record.read_text().replace(procfs.boot_id(), "another-boot"))

    adopted = await started(daemon(), task)

    with pytest.raises(TaskInterrupted, match=r"task: non-zero exit \(137\): its node was restarted"):
        await adopted.wait()
    assert is_running(pid)
    os.kill(pid, signal.SIGKILL)


async def test_a_task_that_was_killed_with_its_supervisor_and_its_daemon_is_interrupted(
    daemon: Daemon,
) -> None:
    task = make_task("t1", "sleep", "611")
    first = daemon()
    pid = pid_of(await started(first, task))
    await first.close()
    supervisor = procfs.read_record(os.getsid(pid))
    assert supervisor is not None
    os.kill(supervisor.pid, signal.SIGKILL)
    await procfs.has_ended(supervisor)

    adopted = await started(daemon(), task)

    with pytest.raises(TaskInterrupted, match="ended together with its node"):
        await adopted.wait()


async def test_reused_pid_is_never_signalled() -> None:
    mine = procfs.read_record(os.getpid())
    assert mine is not None
    another = procfs.ProcessRecord(pid=mine.pid, start_ticks=mine.start_ticks - 1, session=mine.session)

    assert not procfs.send_signal(another, signal.SIGKILL)


async def test_remove_leaves_nothing(daemon: Daemon, tmp_path: Path) -> None:
    runtime = daemon()
    controller = await started(runtime, make_task("t1", "sleep", "611"))
    pid = pid_of(controller)

    await controller.remove()

    assert not is_running(pid)
    assert await runtime.leftovers() == []
    assert list((tmp_path / "state/addresses").iterdir()) == []
    assert controller.container_status() is None


async def test_leftovers_of_an_earlier_daemon_are_listed_and_removed(daemon: Daemon) -> None:
    first = daemon()
    pids = [pid_of(await started(first, make_task(f"t{n}", "sleep", "611"))) for n in (1, 2)]
    await first.close()
    second = daemon()

    assert await second.leftovers() == ["t1", "t2"]
    await second.remove_leftover("t1")

    assert await second.leftovers() == ["t2"]
    assert [is_running(pid) for pid in pids] == [False, True]


@pytest.mark.integration
async def test_sixty_tasks_start_at_once(daemon: Daemon) -> None:
    runtime = daemon()
    tasks = [make_task(f"t{n}", "sleep", "611", slot=n) for n in range(60)]

    controllers = await asyncio.gather(*(started(runtime, task) for task in tasks))

    assert len({pid_of(controller) for controller in controllers}) == 60
    await asyncio.gather(*(controller.terminate() for controller in controllers))
    assert {exit_code_of(controller) for controller in controllers} == {137}


async def test_start_that_is_cancelled_midway_can_still_be_stopped(daemon: Daemon) -> None:
    runtime = daemon()
    controller = runtime.controller(make_task("t1", "sleep", "611"), RESOURCES, no_progress)
    await controller.prepare()
    starting = asyncio.create_task(controller.start())
    await asyncio.sleep(0)
    starting.cancel()
    await asyncio.gather(starting, return_exceptions=True)

    await controller.shutdown()

    with pytest.raises(TaskFailed):
        await controller.start()
        await controller.wait()
    assert pid_of(controller) == 0


async def test_secrets_and_configs_are_files_in_memory(daemon: Daemon) -> None:
    task = make_task(
        ONLY_HERE, "sh", "-c", "cat $SWARMLET_SECRETS_DIR/pw $SWARMLET_CONFIGS_DIR/etc/app.conf; sleep 600"
    )
    container = task.spec.container_spec
    container.secrets.add(secret_id="s1", secret_name="pw", file=pb.FileTarget(name="pw", mode=0o400))
    container.configs.add(config_id="c1", config_name="conf", file=pb.FileTarget(name="/etc/app.conf"))
    resources = RESOURCES.__class__(
        secrets={"s1": pb.Secret(spec=pb.SecretSpec(data=b"hush\n"))},
        configs={"c1": pb.Config(spec=pb.ConfigSpec(data=b"key=value\n"))},
        node_hostname="host1",
    )
    runtime = daemon()
    controller = runtime.controller(task, resources, no_progress)

    await controller.prepare()
    await controller.start()
    await eventually_prints(controller, "key=value")

    assert "hush" in await output_of(controller)
    await controller.terminate()
    await controller.release()
    assert not list(Path("/dev/shm").glob(f"swarmlet-*/{ONLY_HERE}"))
    assert "hush" in await output_of(controller)


async def test_a_task_keeps_its_secrets_when_its_daemon_is_replaced(daemon: Daemon) -> None:
    check = pb.HealthConfig(test=["CMD-SHELL", "cat $SWARMLET_SECRETS_DIR/pw"], interval_ns=10_000_000)
    task = make_task(ONLY_HERE, "sleep", "600", healthcheck=check)
    task.spec.container_spec.secrets.add(secret_id="s1", secret_name="pw", file=pb.FileTarget(name="pw"))
    resources = RESOURCES.__class__(secrets={"s1": pb.Secret(spec=pb.SecretSpec(data=b"hush"))})
    first = daemon().controller(task, resources, no_progress)
    await first.prepare()
    await first.start()

    # Whoever adopts a task was given no data yet.
    successor = await started(daemon(), task)

    assert pid_of(successor) == pid_of(first)
    (file,) = Path("/dev/shm").glob(f"swarmlet-*/{ONLY_HERE}/secrets/pw")
    assert file.read_bytes() == b"hush"


@pytest.mark.skipif(os.getuid() != 0, reason="needs root to become another user")
async def test_a_program_runs_as_the_configured_user(daemon: Daemon) -> None:
    controller = await started(daemon(), make_task("t1", "id", user="nobody:daemon"))

    await controller.wait()

    assert (await output_of(controller)).startswith("uid=65534(nobody) gid=1(daemon)")


@pytest.mark.skipif(os.getuid() == 0, reason="root may become anybody")
async def test_without_root_another_user_is_rejected(daemon: Daemon) -> None:
    controller = daemon().controller(make_task("t1", "id", user="root"), RESOURCES, no_progress)

    with pytest.raises(TaskRejected, match="runs without root"):
        await controller.prepare()


async def test_ulimits_apply_to_the_program(daemon: Daemon) -> None:
    task = make_task("t1", "sh", "-c", "ulimit -n", ulimits=[pb.Ulimit(name="nofile", soft=77, hard=99)])
    controller = await started(daemon(), task)

    await controller.wait()

    assert await output_of(controller) == "77"


def health_check(test: str, **settings: int) -> pb.HealthConfig:
    return pb.HealthConfig(test=["CMD-SHELL", test], interval_ns=20_000_000, **settings)


async def test_start_returns_once_the_task_is_healthy(daemon: Daemon) -> None:
    task = make_task(
        "t1",
        "sh",
        "-c",
        "sleep 0.2; touch ok; sleep 600",
        healthcheck=health_check("[ -e ok ]", retries=1000),
    )

    controller = await started(daemon(), task)

    assert (daemon().directory_of("t1") / "work" / "ok").exists()
    assert pid_of(controller) > 0


@pytest.mark.integration
@pytest.mark.parametrize(("interval_ms", "listens"), [(600_000, True), (2000, False)])
async def test_an_early_health_pass_is_confirmed_once_the_task_listens_or_the_first_check_is_due(
    daemon: Daemon, monkeypatch: pytest.MonkeyPatch, interval_ms: int, listens: bool
) -> None:
    monkeypatch.setattr(early_checks, "START_INTERVAL_NS", 10_000_000)
    check = pb.HealthConfig(test=["CMD-SHELL", "echo >>checks"], interval_ns=interval_ms * 10**6)
    controller = await started(daemon(), make_task("t1", "sleep", "600", healthcheck=check))
    listening = asyncio.Event()

    confirming = asyncio.create_task(controller.confirm_health(listening))
    assert not (await asyncio.wait([confirming], timeout=0.1))[0]
    if listens:
        listening.set()
    await confirming

    assert len((daemon().directory_of("t1") / "work" / "checks").read_text()) >= 2


async def test_health_checks_continue_after_the_daemon_ran_out_of_file_descriptors(
    daemon: Daemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    outcomes = [OSError(errno.EMFILE, os.strerror(errno.EMFILE))]

    async def run_once_in_vain(*arguments: Any) -> int:
        if outcomes:
            raise outcomes.pop()
        return await run_briefly(*arguments)

    monkeypatch.setattr(process, "run_briefly", run_once_in_vain)
    check = pb.HealthConfig(test=["CMD", "true"], interval_ns=10_000_000)

    async with asyncio.timeout(10):
        await started(daemon(), make_task("t1", "sleep", "611", healthcheck=check))

    assert not outcomes


async def test_task_that_never_becomes_healthy_fails_to_start(daemon: Daemon) -> None:
    controller = daemon().controller(
        make_task("t1", "sleep", "600", healthcheck=health_check("false", retries=2)), RESOURCES, no_progress
    )
    await controller.prepare()

    with pytest.raises(TaskFailed, match="task: unhealthy"):
        await controller.start()

    assert pid_of(controller) == 0


async def test_running_task_that_turns_unhealthy_keeps_running_and_may_recover(daemon: Daemon) -> None:
    runtime = daemon()
    controller = await started(
        runtime, make_task("t1", "sleep", "600", healthcheck=health_check("[ ! -e bad ]", retries=2))
    )

    (runtime.directory_of("t1") / "work" / "bad").touch()

    assert await controller.until_unhealthy() == "task: unhealthy"
    (runtime.directory_of("t1") / "work" / "bad").unlink()
    await controller.until_recovered()
    assert pid_of(controller) > 0


@pytest.mark.integration
async def test_a_task_that_is_stopped_twice_gets_one_grace_period(daemon: Daemon) -> None:
    """As when it is already being stopped because it is unhealthy."""
    script = "trap 'echo told' TERM; echo ready; while :; do sleep 0.01; done"
    controller = await started(daemon(), make_task("t1", "sh", "-c", script, stop_grace_period_ns=10**9))
    await eventually_prints(controller, "ready")

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(controller.shutdown(), 0.9)
    await controller.shutdown()

    assert await output_of(controller) == "ready\ntold"


async def test_an_adopted_task_that_was_healthy_is_reported_running_immediately(daemon: Daemon) -> None:
    check = pb.HealthConfig(test=["CMD", "true"], interval_ns=50_000_000)
    first = daemon()
    await started(first, make_task("t1", "sleep", "600", healthcheck=check))
    await first.close()
    check.interval_ns = 600_000_000_000

    async with asyncio.timeout(30):
        adopted = await started(daemon(), make_task("t1", "sleep", "600", healthcheck=check))

    assert pid_of(adopted) > 0


async def test_the_daemon_continues_while_a_killed_health_check_takes_its_time_to_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop, kill, killed = asyncio.get_running_loop(), os.killpg, asyncio.Event()

    def kill_now(group: int, signal_number: int) -> None:
        kill(group, signal_number)
        killed.set()

    monkeypatch.setattr(os, "killpg", lambda *call: loop.call_later(0.05, kill_now, *call))
    with ThreadPoolExecutor(1) as executor:
        check = Program(["sleep", "3"], dict(os.environ), tmp_path)
        exit_code = await run_briefly(check, executor, timeout_seconds=0.01)

    assert killed.is_set()
    assert exit_code == 137


async def test_usage_counts_what_the_children_of_a_task_use(daemon: Daemon) -> None:
    controller = await started(daemon(), make_task("task1", "sh", "-c", "sleep 60 & exec sleep 61"))

    async def has_both() -> bool:
        usage = await controller.usage()
        # Its supervisor, which is a shell, is the third.
        return usage is not None and usage.pids == 3 and usage.memory_bytes > 0

    await eventually(has_both)
    await controller.terminate()
    assert await controller.usage() is None


@pytest.fixture
def protected() -> Iterator[None]:
    """This process as a daemon: other than programs when memory ends, and with as many files as it may."""
    score, limits = Path("/proc/self/oom_score_adj"), resource.getrlimit(resource.RLIMIT_NOFILE)
    before = score.read_text()
    score.write_text("100")  # a lower one takes privileges
    resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
    yield
    score.write_text(before)
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


async def test_task_processes_inherit_neither_the_daemons_oom_score_nor_its_open_file_limit(
    protected: None, daemon: Daemon, tmp_path: Path
) -> None:
    tell = "echo $(cat /proc/self/oom_score_adj) $(ulimit -S -n)"
    # It is repeated, and must not be read while it is written.
    probe = f"{tell} >{tmp_path}/new && mv {tmp_path}/new {tmp_path}/probe"
    check = pb.HealthConfig(test=["CMD-SHELL", probe], interval_ns=10_000_000)
    task = make_task("t1", "sh", "-c", f"{tell}; sleep 600", healthcheck=check, oom_score_adj=50)
    controller = await started(daemon(), task)

    execution = await controller.execute(pb.ExecSpec(command=["sh", "-c", tell]))
    output = await execution.read()
    await execution.close()

    assert output is not None
    files = min(1024, resource.getrlimit(resource.RLIMIT_NOFILE)[0])
    assert await output_of(controller) == f"50 {files}"
    assert output[1].decode() == f"50 {files}\n"
    assert (tmp_path / "probe").read_text() == f"50 {files}\n"


async def test_an_unhealthy_task_reports_the_output_of_its_health_check(daemon: Daemon) -> None:
    script = "head -c 200000 /dev/zero; echo no route >&2; exit 1"
    check = pb.HealthConfig(test=["CMD-SHELL", script], interval_ns=10**7, retries=1)

    with pytest.raises(TaskFailed, match=r"^task: unhealthy: no route \(.* raise --health-start-period"):
        await started(daemon(), make_task("t1", "sleep", "612", healthcheck=check))


async def test_a_reset_task_runs_again_at_its_address_in_an_empty_directory(daemon: Daemon) -> None:
    task = make_task("t1", "sh", "-c", "echo run; ls; touch left; exit 3")
    task.endpoint.ports.add(target_port=80)
    controller = await started(daemon(), task)
    addresses = controller.endpoint_addresses()
    with pytest.raises(TaskFailed):
        await controller.wait()
    await controller.shutdown()

    await controller.reset()
    await controller.start()

    with pytest.raises(TaskFailed, match=r"exit \(3\)"):
        await controller.wait()
    assert (await output_of(controller)).split() == ["run", "run"]
    assert controller.endpoint_addresses() == addresses


async def test_a_new_daemon_does_not_finish_a_restart_in_place(daemon: Daemon) -> None:
    task = make_task("t1", "true")
    controller = await started(daemon(), task)
    await controller.wait()
    await controller.reset()
    task.status.state = pb.TASK_STATE_RUNNING

    with pytest.raises(TaskInterrupted):
        await daemon().controller(task, RESOURCES, no_progress).prepare()
