"""Checks the systemd units, man pages and completions with the tools that read them."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from swarmlet.install.host import PROGRAM, DaemonFlags
from swarmlet.install.services import Systemd

ROOT = Path(__file__).parents[3]
UNIT = ROOT / "swarmlet" / "install" / "files" / "swarmlet.service"

needs_systemd = pytest.mark.skipif(
    shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed"
)


@pytest.fixture(scope="module")
def manual(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("share")
    # Where no checkout is, as after the installation of a wheel.
    subprocess.run([sys.executable, "-m", "swarmlet", "manual", directory], cwd=directory, check=True)
    return directory


@needs_systemd
def test_systemd_understands_the_units(tmp_path: Path) -> None:
    program = tmp_path / "swarmlet"
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    flags = DaemonFlags((), Path("/run/swarmlet/swarmlet.sock"), "", "root", tmp_path, "auto", "")
    for path, text in Systemd().files(flags, as_docker=True).items():
        unit = tmp_path / path.relative_to("/etc/systemd/system")
        unit.parent.mkdir(exist_ok=True)
        # What the unit starts, and its man page, are not installed here.
        unit.write_text(re.sub("(?m)^Documentation=.*\n", "", text.replace(str(PROGRAM), str(program))))

    command = ["systemd-analyze", "verify", *filter(Path.is_file, tmp_path.glob("swarmlet*.s*"))]
    done = subprocess.run(command, capture_output=True, text=True, check=False)

    assert (done.returncode, done.stderr) == (0, "")


@needs_systemd
def test_the_unit_passes_systemds_security_analysis() -> None:
    command = ["systemd-analyze", "security", "--offline=true", "--threshold=50", str(UNIT)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stdout


def test_unit_has_no_mounts_of_its_own() -> None:
    """They would take the overlays' namespaces away with the daemon."""
    own = (
        "Protect(System|Home|Proc|Kernel|Control)|Private(Tmp|Devices|Mounts|IPC)|ProcSubset|Root|MountFlags"
    )
    paths = (
        "(ReadWrite|ReadOnly|Inaccessible|Exec|NoExec|Bind|BindReadOnly)Paths|TemporaryFileSystem|DynamicUser"
    )

    assert re.findall(f"(?m)^(?:{own}|{paths}).*", UNIT.read_text()) == []


@pytest.mark.integration
def test_every_command_has_a_man_page_that_groff_can_read(manual: Path) -> None:
    pages = sorted((manual / "man" / "man1").iterdir())
    names = {page.stem for page in pages}
    assert {"swarmlet", "swarmlet-daemon", "swarmlet-service-create", "swarmlet-swarm-join"} <= names
    if shutil.which("groff") is not None:
        command = ["groff", "-man", "-Tutf8", "-ww", "-z", *map(str, pages)]
        assert subprocess.run(command, capture_output=True, text=True, check=False).stderr == ""


@pytest.mark.integration
def test_completions_are_what_their_shells_can_read(manual: Path) -> None:
    bash = manual / "bash-completion" / "completions" / "swarmlet"
    subprocess.run(["bash", "-n", bash], check=True)
    assert "complete -o nosort -F _swarmlet_completion swarmlet" in bash.read_text()
