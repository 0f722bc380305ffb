"""The step `repair` of bootstrap.sh on a host that has kept its former Python beside a newer one."""

import subprocess
import zipfile
from pathlib import Path

import pytest

from swarmlet import install

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

WHEEL = {
    "program.py": "def main(): print('new')",
    "swarmlet-1.dist-info/METADATA": "Metadata-Version: 2.1\nName: swarmlet\nVersion: 1\n",
    "swarmlet-1.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    "swarmlet-1.dist-info/entry_points.txt": "[console_scripts]\nswarmlet = program:main\n",
    "swarmlet-1.dist-info/RECORD": "",
}


@pytest.fixture
def host(tmp_path):
    """A folder in place of the root. The release that is installed there says that it has Python 3.9."""
    release = tmp_path / "opt/releases/1-abc"
    for folder in ("bin", "source"):
        (release / folder).mkdir(parents=True)
    for name, output in (("python", "9"), ("swarmlet", "former")):
        (release / "bin" / name).write_text(f"#!/bin/sh\necho {output}\n")
        (release / "bin" / name).chmod(0o755)
    (release / "source/requirements.txt").touch()
    with zipfile.ZipFile(release / "source/swarmlet-1-py3-none-any.whl", "w") as wheel:
        for name, text in WHEEL.items():
            wheel.writestr(name, text)
    (tmp_path / "opt/current").symlink_to("releases/1-abc")
    (tmp_path / "swarmlet").symlink_to("opt/current/bin/swarmlet")
    script = (Path(install.__file__).parent / "files/bootstrap.sh").read_text()
    for path, name in (("/opt/swarmlet", "opt"), ("/usr/local/bin/swarmlet", "swarmlet"), ("/run/", "run-")):
        assert f"={path}" in script
        script = script.replace(f"={path}", f"={tmp_path}/{name}")
    (tmp_path / "bootstrap.sh").write_text(script)
    return tmp_path


def repair(host):
    """Returns what the step says, and what the command says afterwards."""
    command = ["sh", host / "bootstrap.sh", "repair", "0"]
    said = subprocess.check_output(command, env={"PIP_NO_INDEX": "1"}, text=True)
    return said, subprocess.check_output([host / "swarmlet"], text=True).strip()


def test_the_release_is_installed_again_for_the_newer_python(host):
    said, running = repair(host)

    assert "was installed again" in said and running == "new"
    next(host.glob("run-*")).unlink()
    assert repair(host) == ("", "new")


def test_a_failed_repair_leaves_the_release_working_and_does_not_delay_the_next_start(host):
    (host / "opt/current/source/requirements.txt").write_text("swarmlet==2\n")

    said, running = repair(host)

    assert "keeps using the former Python" in said and running == "former"
    assert repair(host) == ("", "former")
