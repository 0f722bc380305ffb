"""What the process runtime takes from the host for a task: addresses, files in memory, control groups."""

import ipaddress
import os
import pwd
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

import pytest

from swarmlet.api import pb
from swarmlet.runtime import task_files
from swarmlet.runtime.base import TaskFailed, TaskRejected, TaskResources
from swarmlet.runtime.process import addresses
from swarmlet.runtime.process.addresses import claimed_address
from swarmlet.runtime.process.cgroups import ControlGroups
from swarmlet.runtime.process.runtime import remove_tree
from swarmlet.runtime.process.usage import size_of
from swarmlet.runtime.task_files import TaskFiles, is_in_memory
from tests.unit.runtime.builders import make_task, no_progress
from tests.unit.runtime.processes import Daemon

RESOURCES = TaskResources(
    secrets={"s1": pb.Secret(spec=pb.SecretSpec(data=b"hush"))},
    configs={"c1": pb.Config(spec=pb.ConfigSpec(data=b"conf"))},
)


def task_with_files(secret_target: str = "pw") -> pb.Task:
    task = make_task("t1")
    spec = task.spec.container_spec
    spec.secrets.add(secret_id="s1", secret_name="pw", file=pb.FileTarget(name=secret_target, mode=0o400))
    spec.configs.add(config_id="c1", config_name="app.conf")
    return task


def test_every_task_has_an_address_of_its_own_in_the_range(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(addresses, "_ADDRESSES", ipaddress.IPv4Network("127.80.0.0/28"))

    claimed = [claimed_address(tmp_path, "node1", f"t{n}") for n in range(14)]

    assert len(set(claimed)) == 14
    assert all(ipaddress.ip_address(a) in ipaddress.ip_network("127.80.0.0/28") for a in claimed)
    assert claimed_address(tmp_path, "node1", "t3") == claimed[3]
    with pytest.raises(TaskFailed, match="no free loopback address"):
        claimed_address(tmp_path, "node1", "one too many")


@pytest.fixture
def plain_user_directory() -> Iterator[Path]:
    """What is done with it is done without root's rights."""
    nobody = pwd.getpwnam("nobody").pw_uid
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        if os.getuid() == 0:
            os.chown(directory, nobody, -1)
            os.seteuid(nobody)
        yield Path(directory)
        os.seteuid(os.getuid())


def test_files_that_a_task_made_read_only_are_removed_even_without_root(plain_user_directory: Path) -> None:
    elsewhere, task = plain_user_directory / "elsewhere", plain_user_directory / "task"
    packages = task / "work" / "packages"
    for directory in (elsewhere, packages):
        directory.mkdir(parents=True)
        (directory / "file").touch()
        directory.chmod(0o500)
    (task / "link").symlink_to(elsewhere)
    packages.parent.chmod(0)

    remove_tree(task)

    assert not task.exists()
    assert stat.S_IMODE(elsewhere.stat().st_mode) == 0o500


def test_unreadable_task_files_do_not_prevent_counting_other_files(
    plain_user_directory: Path,
) -> None:
    shut = plain_user_directory / "shut"
    shut.mkdir()
    for file in (shut / "file", plain_user_directory / "file"):
        file.write_bytes(bytes(8192))
    shut.chmod(0o600)

    assert size_of(plain_user_directory) == 8192
    shut.chmod(0o700)


@pytest.mark.parametrize("has_record", [True, False])
async def test_a_tasks_address_is_freed_once_the_task_is_removed(daemon: Daemon, has_record: bool) -> None:
    runtime = daemon()
    await runtime.controller(make_task("t1", "true"), TaskResources(), no_progress).prepare()
    directory = runtime.directory_of("t1")
    claims = directory.parent.parent / "addresses"
    assert list(claims.iterdir())
    if not has_record:
        (directory / "task.json").unlink()

    await daemon().forget("t1")

    assert not list(claims.iterdir())


def test_files_have_their_targets_data_and_modes(memory: Path) -> None:
    files = TaskFiles("node1").create(task_with_files(), RESOURCES)

    assert [(f.target, f.path.read_bytes(), stat.S_IMODE(f.path.stat().st_mode)) for f in files] == [
        (PurePosixPath("/run/secrets/pw"), b"hush", 0o400),
        (PurePosixPath("/app.conf"), b"conf", 0o444),
    ]


@pytest.mark.skipif(os.getuid() != 0, reason="needs root")
def test_file_owners_follow_the_user_namespace_remapping(memory: Path) -> None:
    task = task_with_files()
    task.spec.container_spec.secrets[0].file.uid = "100"

    secret, config = TaskFiles("node1").create(task, RESOURCES, root_ids=(231072, 231073))

    assert (secret.path.stat().st_uid, secret.path.stat().st_gid) == (231172, 231073)
    assert (config.path.stat().st_uid, config.path.stat().st_gid) == (231072, 231073)
    assert stat.S_IMODE(secret.path.parent.parent.stat().st_mode) == 0o711


def test_secrets_are_written_only_to_in_memory_file_systems(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    mounts = tmp_path / "mounts"
    mounts.write_text("""\
overlay / overlay rw 0 0
tmpfs /run\\040here tmpfs rw 0 0
tmpfs /dev tmpfs rw 0 0
/dev/vda /dev/shm ext4 rw 0 0
""")
    monkeypatch.setattr(task_files, "_MOUNTS", mounts)

    assert is_in_memory(Path("/run here/user"))
    assert is_in_memory(Path("/dev"))
    assert not is_in_memory(Path("/dev/shm"))
    assert not is_in_memory(Path("/srv"))
    mounts.write_text(mounts.read_text() + "tmpfs /dev/shm tmpfs rw 0 0\n")
    assert is_in_memory(Path("/dev/shm"))


def test_a_mount_point_whose_name_is_not_utf_8_hides_no_tmpfs(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    mounts = tmp_path / "mounts"
    mounts.write_bytes(b"tmpfs /dev/shm tmpfs rw 0 0\n/dev/sdb1 /media/Donn\xe9es vfat rw 0 0\n")
    monkeypatch.setattr(task_files, "_MOUNTS", mounts)

    assert is_in_memory(Path("/dev/shm"))


def test_without_a_tmpfs_the_task_is_rejected_and_no_secret_is_written(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(task_files, "memory_directories", lambda: [tmp_path])
    monkeypatch.setattr(task_files, "is_in_memory", lambda path: False)

    with pytest.raises(TaskRejected, match="make /dev/shm a tmpfs"):
        TaskFiles("node1").create(task_with_files(), RESOURCES)

    assert list(tmp_path.iterdir()) == []


def test_files_are_gone_with_the_task(memory: Path) -> None:
    files = TaskFiles("node1")
    files.create(task_with_files(), RESOURCES)
    assert files.directory_of("t1") is not None

    files.remove("t1")
    files.remove("t1")

    assert list(memory.iterdir()) == []


def test_target_that_leaves_its_directory_is_rejected(memory: Path) -> None:
    with pytest.raises(TaskRejected, match=r"must not contain '\.\.'"):
        TaskFiles("node1").create(task_with_files("../../etc/passwd"), RESOURCES, relative=True)


@pytest.mark.skipif(
    os.getuid() != 0 or not Path("/sys/fs/cgroup").is_dir(), reason="needs root and control groups"
)
def test_cgroup_limits_are_set_and_cgroups_are_removed() -> None:
    groups = ControlGroups("unit-test")
    paths = groups.create("t1", pb.Resources(nano_cpus=500_000_000, memory_bytes=64 << 20, pids=10))
    if not paths:
        pytest.skip("control groups cannot be made here")

    written = {file.name: file.read_text().strip() for path in paths for file in path.glob("*.max")}
    groups.remove("t1")

    assert written.get("pids.max") == "10"
    assert not any(path.exists() for path in paths)


@pytest.mark.skipif(
    os.getuid() != 0 or not Path("/sys/fs/cgroup").is_dir(), reason="needs root and control groups"
)
def test_a_cpu_limit_below_the_kernels_minimum_does_not_disable_the_other_limits() -> None:
    groups = ControlGroups("unit-test")
    if not groups.create("t1", pb.Resources(memory_bytes=64 << 20)):
        pytest.skip("control groups cannot be made here")

    paths = groups.create("t1", pb.Resources(nano_cpus=1_000_000, memory_bytes=64 << 20))
    groups.remove("t1")

    assert paths


def test_no_limits_apply_without_permission_to_create_cgroups(tmp_path: Path) -> None:
    (tmp_path / "file").touch()

    assert (
        ControlGroups("unit-test", tmp_path / "file").create("t1", pb.Resources(memory_bytes=1 << 20)) == []
    )


def test_a_task_without_limits_gets_no_cgroup(tmp_path: Path) -> None:
    assert ControlGroups("unit-test", tmp_path).create("t1", pb.Resources()) == []
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("kind", ["link", "open to all", "of another user"])
def test_no_secret_is_written_to_a_directory_that_another_user_has_created(memory: Path, kind: str) -> None:
    files = TaskFiles("node1")
    prepared = memory / ("elsewhere" if kind == "link" else files.name)
    (prepared / "t1").mkdir(parents=True)
    (prepared / "t1" / "theirs").touch()
    if kind == "link":
        (memory / files.name).symlink_to(prepared)
    elif kind == "open to all":
        prepared.chmod(0o777)
    elif os.getuid() == 0:
        os.chown(prepared, 12345, 12345)
    else:
        pytest.skip("only root can give a directory away")
    inode = prepared.stat().st_ino

    assert files.directory_of("t1") is None
    files.remove("t1")
    files.remove_all()
    secret, _ = files.create(task_with_files(), RESOURCES)

    root = secret.path.parent.parent
    assert root.stat().st_ino != inode and root.lstat().st_mode == 0o40700
    assert list(memory.glob("*/t1/theirs"))


@pytest.mark.parametrize(("kills", "expected"), [(0, False), (2, True)])
def test_a_cgroup_reports_oom_kills(tmp_path: Path, kills: int, expected: bool) -> None:
    (tmp_path / "cgroup.controllers").touch()
    groups = ControlGroups("unit-test", tmp_path)
    (group,) = groups.create("t1", pb.Resources(memory_bytes=1 << 20))
    (group / "memory.events").write_text(f"oom 3\noom_kill {kills}\noom_group_kill 0\n")

    assert groups.ran_out_of_memory("t1") == expected
