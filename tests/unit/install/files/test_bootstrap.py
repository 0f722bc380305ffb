"""Steps of bootstrap.sh, with a folder in place of the host's directories."""

import subprocess
import zipfile
from pathlib import Path

import pytest

from swarmlet import install

SWARMLET = {
    "swarmlet/__init__.py": "import copied",
    "swarmlet/__main__.py": "def main(): print('it runs')",
    "swarmlet/unused.py": "",
    "swarmlet/install/files/requirements.txt": "",
    "swarmlet-1.dist-info/entry_points.txt": "[console_scripts]\nswarmlet = swarmlet.__main__:main\n",
}
# As Debian's says it.
APT_WITHOUT_INTERNET = """#!/bin/sh
[ $1 = update ] || { echo "E: Unable to locate package docker.io" >&2; exit 100; }
echo "W: Failed to fetch http://debian.invalid/InRelease  Temporary failure resolving 'debian.invalid'" >&2
"""


@pytest.fixture
def step(tmp_path):
    script = (Path(install.__file__).parent / "files/bootstrap.sh").read_text()
    for old, new in (("base=/opt/swarmlet", f"base={tmp_path}"), ("PATH=", f"PATH={tmp_path}:")):
        assert old in script
        script = script.replace(old, new)
    return lambda *words: subprocess.run(
        ["sh", "-s", *words], input=script, capture_output=True, text=True, env={}, check=False
    )


def write_wheel(folder, name, files, needs=""):
    info = {
        "METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n{needs}",
        "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        "RECORD": "",
    }
    with zipfile.ZipFile(folder / f"{name}-1-py3-none-any.whl", "w") as wheel:
        for path, text in (files | {f"{name}-1.dist-info/{each}": info[each] for each in info}).items():
            wheel.writestr(path, text)


@pytest.mark.integration
@pytest.mark.parametrize("has_all", [True, False], ids=["all copied", "the rest by pip"])
def test_an_installed_release_starts_and_is_byte_compiled_and_has_pip(step, tmp_path, has_all):
    release, name = tmp_path / "releases/1", "swarmlet-1-py3-none-any.whl"
    assert " py3-none-any" in step("prepare", "1").stdout
    write_wheel(release / "wheels", "copied", {"copied.py": ""})
    if not has_all:
        assert step("extract", "1").returncode == 0 and not (release / "complete").exists()
        (release / "wheels/copied-1-py3-none-any.whl").unlink()
        (release / "wheels/constraints.txt").write_text("copied==1\n")
    write_wheel(release / "wheels", "swarmlet", SWARMLET, "Requires-Dist: copied\n")

    done = step("extract", "1", name) if has_all else step("unpack", "1", name, "--no-index")

    assert done.returncode == 0, done.stderr
    assert subprocess.check_output([release / "bin/swarmlet"]) == b"it runs\n"
    assert list(release.glob("lib/*/site-packages/swarmlet/__pycache__/unused.*.pyc"))
    assert subprocess.check_output([release / "bin/pip", "freeze"]).startswith(b"copied==1\nswarmlet")
    assert (release / "source" / name).exists() and "complete=yes" in step("prepare", "1").stdout


def test_a_package_failure_without_internet_names_that_cause_first(step, tmp_path):
    (tmp_path / "apt-get").write_text(APT_WITHOUT_INTERNET)
    (tmp_path / "apt-get").chmod(0o755)

    done = step("packages", "docker.io")

    assert done.returncode == 1
    assert "access to the internet, or a proxy: http://debian.invalid" in done.stderr.splitlines()[0]
