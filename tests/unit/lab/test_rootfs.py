"""What a root file system for hosts must have, and what is said where it has not."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from swarmlet.lab import backends, hosts, layout, rootfs
from swarmlet.lab.cli import lab


@pytest.fixture
def made(tmp_path: Path) -> Path:
    """One without an engine."""
    for name in ("etc", "usr/bin", "usr/sbin"):
        (tmp_path / name).mkdir(parents=True)
    return tmp_path


def add(root: Path, *programs: str) -> None:
    for program in programs:
        # As Debian's alternatives: from outside, this leads nowhere.
        (root / "usr/sbin" / program).symlink_to(f"/etc/alternatives/none-{program}")


def test_a_directory_that_is_no_root_file_system_is_refused(tmp_path: Path) -> None:
    for directory in (tmp_path, tmp_path / "none", Path(__file__)):
        with pytest.raises(FailedPrecondition, match=r"is not a root file system.*debootstrap"):
            rootfs.has_engine(directory)


def test_a_root_file_system_with_an_engine_also_needs_iptables(made: Path) -> None:
    assert not rootfs.has_engine(made)
    add(made, "dockerd", "containerd")
    with pytest.raises(FailedPrecondition, match=r"not iptables.*apt-get install iptables"):
        rootfs.has_engine(made)
    add(made, "iptables")
    assert rootfs.has_engine(made)


def test_the_runtime_depends_on_whether_the_root_file_system_has_an_engine(
    made: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hosts, "require", lambda *, engine: None)

    assert backends.runtime_of_hosts("auto", made) == "process"
    with pytest.raises(FailedPrecondition, match="has no Docker Engine"):
        backends.runtime_of_hosts("docker", made)
    add(made, "dockerd", "containerd", "iptables")
    assert backends.runtime_of_hosts("auto", made) == "docker"
    assert backends.runtime_of_hosts("process", made) == "process"
    with pytest.raises(InvalidArgument, match="unknown runtime"):
        backends.runtime_of_hosts("podman", made)


def test_the_saved_layout_keeps_the_path_of_the_root_file_system(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(layout, "machine_routes", list)
    planned = layout.plan(
        tmp_path, managers=1, workers=0, runtime="docker", hosts=True, root=Path("/srv/sid")
    )

    planned.save()

    assert layout.load(tmp_path) == planned


def test_the_root_flag_requires_the_hosts_flag(made: Path) -> None:
    output = CliRunner().invoke(lab, ["up", "--root", str(made)])

    assert output.exit_code == 2
    assert "add --hosts" in output.output
