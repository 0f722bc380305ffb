"""The flags of `service create`, from the command line into a container of a real engine."""

import shlex
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import docker
import pytest

from swarmlet.api import pb
from swarmlet.api.docker_json import from_docker, to_docker
from swarmlet.runtime.base import TaskFailed, TaskRejected
from swarmlet.runtime.docker.controller import DockerController
from swarmlet.runtime.docker.runtime import DockerRuntime
from tests.engine.engine import IMAGE
from tests.unit.cli.fakes import FakeDaemon, serving
from tests.unit.runtime.builders import RESOURCES, no_progress

pytestmark = pytest.mark.engine

# Of four braces, two are left for the cluster.
OPTIONS = """
--env 'WHO={{{{.Service.Name}}}}.{{{{.Task.Slot}}}} on {{{{.Node.Hostname}}}}' --env-file {directory}/env
--hostname {{{{.Service.Name}}}}-{{{{.Task.Slot}}}} --user web --group 5 --workdir /tmp --container-label a=b
--dns 192.0.2.1 --dns-search example.com --dns-option ndots:2 --host db:192.0.2.2
--init --read-only --stop-signal SIGUSR1 --stop-grace-period 3s --log-driver json-file --log-opt max-size=1m
--limit-cpu .5 --limit-memory 64m --limit-pids 50 --reserve-memory 128m --sysctl net.core.somaxconn=99
--ulimit nofile=100:200 --cap-add SYS_TIME --cap-drop CHOWN --oom-score-adj 77
--health-cmd true --health-interval 50ms --health-retries 2 --health-timeout 5s
--mount type=bind,src={directory}/shared,dst=/shared,readonly,bind-propagation=rprivate
--mount src={volume}-{{{{.Task.Slot}}}},dst=/data,volume-nocopy,volume-driver=local,volume-label=x=y
--mount type=tmpfs,dst=/scratch,tmpfs-size=1m,tmpfs-mode=1770
"""
LOOK = """
id; hostname; pwd; env; cat /etc/resolv.conf /etc/hosts /proc/mounts /proc/sys/net/core/somaxconn
cat /proc/1/comm /proc/self/oom_score_adj /proc/self/limits /proc/self/status
touch /x 2>&1; ls -ld /scratch
"""


@pytest.fixture
def command_line(tmp_path: Path) -> Iterator[FakeDaemon]:
    fake = FakeDaemon(tmp_path / "s.sock")
    with serving(fake):
        yield fake


@pytest.fixture
def client(engine_url: str) -> Iterator[docker.APIClient]:
    client = docker.APIClient(base_url=engine_url, version="auto")
    yield client
    client.close()


def task_of(command_line: FakeDaemon, *words: str) -> pb.Task:
    """The third task of a service that was created with these words."""
    result = command_line.run("service", "create", "-d", "--name", "web", *words)
    assert result.exit_code == 0, result.output
    request = command_line.asked(pb.CreateServiceRequest)[-1]
    task = pb.Task(
        id=f"t{uuid.uuid4().hex[:12]}",
        service_id="s1",
        service_name="web",
        slot=3,
        spec=request.spec.task_template,
    )
    task.service_labels.update(request.spec.labels)
    return task


async def run(runtime: DockerRuntime, task: pb.Task) -> tuple[DockerController, str]:
    """Starts it and returns what it wrote until its end."""
    controller = runtime.controller(task, RESOURCES, no_progress)
    await controller.prepare()
    await controller.start()
    await controller.wait()
    options = pb.LogOptions(stdout=True, stderr=True, tail=-1)
    return controller, "\n".join([record.data.decode() async for record in controller.logs(options)])


def inspected(client: docker.APIClient, controller: DockerController) -> dict[str, Any]:
    status = controller.container_status()
    assert status is not None
    found: dict[str, Any] = client.inspect_container(status.container_id)
    return found


async def test_service_flags_take_effect_in_the_container(
    command_line: FakeDaemon, runtime: DockerRuntime, client: docker.APIClient, tmp_path: Path
) -> None:
    (tmp_path / "env").write_text("# comment\nFROM_FILE=yes\n")
    (tmp_path / "shared").write_text("from the host")
    volume = f"data-{uuid.uuid4().hex[:8]}"
    flags = OPTIONS.format(directory=tmp_path, volume=volume)
    script = f"busybox sleep 0.5; cat /shared; {LOOK}"
    task = task_of(command_line, *shlex.split(flags), "--entrypoint", "sh -c", IMAGE, script)

    controller, seen = await run(runtime, task)

    for text in (
        "from the host",
        "uid=100(web) gid=101 groups=5",
        "\nweb-3\n/tmp\n",
        "WHO=web.3 on host1",
        "FROM_FILE=yes",
        "nameserver 192.0.2.1",
        "search example.com",
        "options ndots:2",
        "192.0.2.2\tdb",
        "\n99\ndocker-init\n77\n",
        "touch: /x: Read-only file system",
        "drwxrwx--T",
    ):
        assert text in seen
    assert [line.split()[3:5] for line in seen.splitlines() if line.startswith("Max open files")] == [
        ["100", "200"]
    ]
    bounding = int(seen.partition("CapBnd:")[2].split()[0], 16)
    assert (bounding >> 25 & 1, bounding & 1) == (1, 0)  # CAP_SYS_TIME, CAP_CHOWN
    mounts = {line.split()[1]: line for line in seen.splitlines() if line.count(" ") == 5}
    assert " ro," in mounts["/shared"]
    assert "size=1024k" in mounts["/scratch"]
    found = inspected(client, controller)
    host = found["HostConfig"]
    assert (host["NanoCpus"], host["Memory"], host["PidsLimit"]) == (500_000_000, 64 << 20, 50)
    assert host["LogConfig"] == {"Type": "json-file", "Config": {"max-size": "1m"}}
    assert (found["Config"]["StopSignal"], found["Config"]["StopTimeout"]) == ("SIGUSR1", 3)
    assert found["Config"]["Labels"]["a"] == "b"
    assert found["Config"]["Healthcheck"]["Test"] == ["CMD-SHELL", "true"]
    assert client.inspect_volume(f"{volume}-3")["Labels"] == {"x": "y"}
    await controller.remove()
    client.remove_volume(f"{volume}-3")


async def test_device_security_tty_and_swap_flags_take_effect_in_the_container(
    command_line: FakeDaemon, runtime: DockerRuntime, client: docker.APIClient
) -> None:
    look = "ls /dev/nothing; cat /proc/self/status; test -t 1 && echo terminal"
    task = task_of(
        command_line,
        *("--device", "/dev/null:/dev/nothing:r", "--security-opt", "seccomp=unconfined", "--tty"),
        *("--security-opt", "no-new-privileges", "--security-opt", "systempaths=unconfined"),
        *(
            "--limit-memory",
            "64m",
            "--memory-swap",
            "16m",
            "--memory-swappiness",
            "10",
            IMAGE,
            "sh",
            "-c",
            look,
        ),
    )

    controller, seen = await run(runtime, task)

    assert "/dev/nothing" in seen
    assert "NoNewPrivs:\t1" in seen
    assert "Seccomp:\t0" in seen
    assert "terminal" in seen
    host = inspected(client, controller)["HostConfig"]
    assert (host["Memory"], host["MemorySwap"], host["MemorySwappiness"]) == (64 << 20, 80 << 20, 10)
    assert (host["MaskedPaths"], host["ReadonlyPaths"]) == ([], [])


async def test_privileged_flag_reaches_the_engine(
    command_line: FakeDaemon, runtime: DockerRuntime, client: docker.APIClient
) -> None:
    controller = runtime.controller(
        task_of(command_line, "--privileged", IMAGE, "true"), RESOURCES, no_progress
    )

    # Not started: the engine itself may lack the capabilities, as in a container.
    await controller.prepare()

    assert inspected(client, controller)["HostConfig"]["Privileged"] is True


async def test_gpus_flag_without_a_driver_fails_the_task_with_the_reason(
    command_line: FakeDaemon, runtime: DockerRuntime
) -> None:
    controller = runtime.controller(
        task_of(command_line, "--gpus", "all", IMAGE, "true"), RESOURCES, no_progress
    )
    await controller.prepare()

    with pytest.raises(TaskFailed, match=r"could not select device driver .* with capabilities: \[\[gpu\]\]"):
        await controller.start()


async def test_an_option_that_the_engine_would_ignore_is_refused(
    command_line: FakeDaemon, runtime: DockerRuntime, client: docker.APIClient
) -> None:
    if tuple(int(part) for part in client.api_version.split(".")) >= (1, 45):
        pytest.skip("this engine knows it")
    task = task_of(command_line, "--mount", "src=v,dst=/data,volume-subpath=a", IMAGE, "true")

    with pytest.raises(TaskRejected, match="volume-subpath: this requires Docker Engine 26"):
        await runtime.controller(task, RESOURCES, no_progress).prepare()


async def test_programs_can_run_from_a_tmpfs_mounted_with_the_exec_option(
    command_line: FakeDaemon, runtime: DockerRuntime
) -> None:
    options = {"SizeBytes": 1 << 20, "Mode": 0o1770, "Options": [["exec"]]}
    given = {"Type": "tmpfs", "Target": "/scratch", "TmpfsOptions": options}
    task = task_of(command_line, IMAGE, "sh", "-c", "cat /proc/mounts")
    task.spec.container_spec.mounts.append(from_docker(pb.Mount, given))

    _, seen = await run(runtime, task)

    (line,) = (line for line in seen.splitlines() if " /scratch " in line)
    assert "noexec" not in line and "size=1024k,mode=1770" in line
    assert to_docker(task.spec.container_spec.mounts[0]) == given


async def test_a_task_never_gets_an_existing_volume_with_different_options(
    command_line: FakeDaemon, runtime: DockerRuntime, client: docker.APIClient, tmp_path: Path
) -> None:
    def reader(volume: str, place: str) -> pb.Task:
        (tmp_path / place).mkdir(exist_ok=True)
        (tmp_path / place / "which").write_text(place)
        options = f"volume-opt=type=none,volume-opt=o=bind,volume-opt=device={tmp_path / place}"
        return task_of(
            command_line, "--mount", f"src={volume},dst=/data,{options}", IMAGE, "cat", "/data/which"
        )

    mounted, with_data = (f"data-{uuid.uuid4().hex[:8]}" for _ in range(2))
    client.create_volume(with_data)
    old, _ = await run(runtime, reader(mounted, "old"))

    with pytest.raises(TaskRejected, match=rf"volume {mounted} exists .* other options \(device\)"):
        await run(runtime, reader(mounted, "new"))
    with pytest.raises(TaskRejected, match=f"move its data and run `docker volume rm {with_data}`"):
        await run(runtime, reader(with_data, "new"))
    await old.remove()
    new, seen = await run(runtime, reader(mounted, "new"))

    assert seen == "new"
    await new.remove()
    for volume in (mounted, with_data):
        client.remove_volume(volume)
