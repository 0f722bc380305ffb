"""Steps of bootstrap.sh, with a folder in place of the host's directories."""

import io
import os
import shutil
import subprocess
import tarfile
from pathlib import Path

import pytest

from swarmlet.install.release.lock import GLIBC_MINOR
from swarmlet.install.release.parts import bootstrap_script

pytestmark = pytest.mark.integration

MACHINE = os.uname().machine
LIBRARIES = f"libraries-{MACHINE}-1"
# As Debian's says it.
APT_WITHOUT_INTERNET = """#!/bin/sh
[ $1 = update ] || { echo "E: Unable to locate package docker.io" >&2; exit 100; }
echo "W: Failed to fetch http://debian.invalid/InRelease  Temporary failure resolving 'debian.invalid'" >&2
"""


class Host:
    def __init__(self, root):
        self.root, self.base, self.state = root, root / "opt", root / "state"
        self.state.mkdir()
        (root / "settings").write_text(f'SWARMLET_OPTIONS="--state-dir {self.state}"\n')
        self.program("systemctl", "echo failed")
        # It would flush the whole disk, and stall the Raft logs of the tests that run meanwhile.
        self.program("sync", "true")
        self.script = bootstrap_script().decode()
        places = {
            "PATH=": f"PATH={root}:",
            "=/usr/local/bin/swarmlet": f"={root}/swarmlet",
            "=/etc/default/swarmlet": f"={root}/settings",
            "/etc/init.d/": f"{root}/init-",
            "/run/": f"{root}/run-",
        }
        for old, new in places.items():
            assert old in self.script
            self.script = self.script.replace(old, new)

    def step(self, *words):
        environment = {"SWARMLET_DIRECTORY": str(self.base)}
        command = ["sh", "-s", *words]
        return subprocess.run(command, input=self.script, capture_output=True, text=True, env=environment)

    def reports(self, *words):
        lines = self.step(*words).stdout.splitlines()
        return dict(line.removeprefix("swarmlet:").split("=", 1) for line in lines)

    def program(self, path, script):
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).write_text(f"#!/bin/sh\n{script}\n")
        (self.root / path).chmod(0o755)

    def upgrade(self, name, *, start="true", layer="python-1"):
        """Activates a release whose `system install` ends with the script `start`."""
        self.program(
            f"opt/releases/{name}/bin/swarmlet",
            f"""case "$*" in *--dry-run* | --version) exit 0 ;; *info*) exit 1 ;; esac
            ln -sfn "$0" {self.root}/swarmlet; echo {name} >>{self.root}/starts; {start}""",
        )
        (self.base / "layers" / layer).mkdir(parents=True, exist_ok=True)
        (self.base / "releases" / name / "layers").write_text(f"{layer}\n")
        return self.step("activate", name)

    def names(self, kind):
        return sorted(path.name for path in (self.base / kind).iterdir())

    @property
    def selected(self):
        return (self.base / "current").readlink().name

    @property
    def starts(self):
        return (self.root / "starts").read_text().split()


@pytest.fixture
def host(tmp_path):
    return Host(tmp_path)


def write_archive(path):
    path.parent.mkdir(exist_ok=True)
    with tarfile.open(path, "w:gz") as archive:
        entry = tarfile.TarInfo("file")
        entry.size = 100_000
        archive.addfile(entry, io.BytesIO(os.urandom(entry.size)))


@pytest.mark.parametrize(
    ("program", "script", "cause"),
    [
        ("uname", "echo armv7l", "its processor is armv7l"),
        ("getconf", "[ $1 = LONG_BIT ] && echo 32 || echo glibc 2.36", "its system is a 32-bit one"),
        ("getconf", "exit 1", "it has no glibc"),
        (
            "getconf",
            f"[ $1 = LONG_BIT ] && echo 64 || echo glibc 2.{GLIBC_MINOR - 1}",
            f"needs 2.{GLIBC_MINOR} ",
        ),
    ],
)
def test_an_unsupported_host_is_refused_with_the_cause_before_any_change(host, program, script, cause):
    host.program(program, script)
    write_archive(host.root / f"bundle/python-1-{MACHINE}-1.tar.gz")

    assert cause in host.reports("check")["unsupported"]
    assert cause in host.step("unpack", host.root / "bundle").stderr
    assert not host.base.exists()


def test_the_oldest_glibc_of_the_lock_is_supported(host):
    host.program("getconf", f"[ $1 = LONG_BIT ] && echo 64 || echo glibc 2.{GLIBC_MINOR}")

    assert host.reports("check")["unsupported"] == ""


def test_a_bundle_for_another_processor_is_refused(host):
    write_archive(host.root / "bundle/python-1-other-1.tar.gz")

    assert f"--arch {MACHINE}" in host.step("unpack", host.root / "bundle").stderr
    assert not host.base.exists()


def test_a_part_is_missing_until_it_has_been_unpacked_whole(host):
    archive = host.root / f"bundle/{LIBRARIES}.tar.gz"
    write_archive(archive)
    content = archive.read_bytes()
    archive.write_bytes(content[:-1000])

    assert f"cannot unpack {LIBRARIES}.tar.gz" in host.step("unpack", archive.parent).stderr
    assert host.reports("missing", LIBRARIES, "swarmlet-1")["missing"].split() == [
        LIBRARIES,
        "swarmlet-1",
    ]

    archive.write_bytes(content)
    assert host.step("unpack", archive.parent).returncode == 0
    assert host.reports("missing", LIBRARIES, "swarmlet-1")["missing"].split() == ["swarmlet-1"]


@pytest.mark.parametrize("damaged", ["", "python", "swarmlet"])
def test_a_release_is_sent_again_only_if_it_cannot_load_the_daemon_or_the_commands(host, damaged):
    host.upgrade("1")
    for program in ("python", "swarmlet"):
        host.program(f"opt/releases/1/bin/{program}", "false" if program == damaged else "true")
    missing = "python-1 swarmlet-1" if damaged else ""

    assert host.reports("missing", "python-1", "swarmlet-1")["missing"] == missing


def test_an_upgrade_keeps_the_previous_release_and_the_layers_of_both_also_when_repeated(host):
    for name in ("1", "2", "3", "3"):
        assert host.upgrade(name, layer=f"python-{name}").returncode == 0

    assert host.selected == "3"
    assert host.names("releases") == ["2", "3"] and host.names("layers") == ["python-2", "python-3"]


def test_a_release_that_does_not_start_is_deselected_and_the_previous_one_is_started(host):
    host.upgrade("good")

    result = host.upgrade("bad", start="echo the cause >&2; exit 1")

    assert result.returncode == 1 and result.stderr == "the cause\nThe previous release runs again.\n"
    assert host.selected == "good" and host.starts == ["good", "bad", "good"]


def test_a_release_that_has_opened_the_state_stays_selected(host):
    host.upgrade("good")

    result = host.upgrade("bad", start=f"echo bad >{host.state}/version.json; exit 1")

    assert result.returncode == 1 and "stays selected, because it has opened the state" in result.stderr
    assert host.selected == "bad" and host.starts == ["good", "bad"]


def test_the_last_good_release_survives_failed_upgrades_and_the_one_that_mends_them(host):
    host.upgrade("good", layer="python-0")
    for name in ("bad", "worse"):
        host.upgrade(name, start=f"echo {name} >{host.state}/version.json; exit 1")
    assert "good" in host.names("releases")

    host.upgrade("mended")

    assert host.names("releases") == ["good", "mended"] and host.names("layers") == ["python-0", "python-1"]


def test_a_failed_upgrade_returns_to_an_installation_in_a_virtual_environment(host):
    host.program("venv/swarmlet", f'ln -sfn "$0" {host.root}/swarmlet; echo venv >>{host.root}/starts')
    subprocess.run([host.root / "venv/swarmlet"], check=True)

    host.upgrade("bad", start="exit 1")

    assert host.starts == ["venv", "bad", "venv"] and not (host.base / "current").is_symlink()


def test_a_dry_run_selects_nothing(host):
    host.upgrade("1")
    shutil.copytree(host.base / "releases/1", host.base / "releases/2")

    assert host.step("activate", "2", "--dry-run").returncode == 0
    assert host.selected == "1"


@pytest.mark.parametrize(
    ("state", "is_broken"), [("activating", True), ("failed", True), ("active", False), ("inactive", False)]
)
def test_a_daemon_that_does_not_answer_is_broken_only_if_it_has_ended_by_itself(host, state, is_broken):
    host.upgrade("1")
    (host.state / "node.json").write_text('{\n "node_id": "abc",\n "cluster_id": "def"\n}')
    host.program("systemctl", f"echo {state}")

    facts = host.reports("check")

    expected = ["yes", "abc", "1"] if is_broken else [None] * 3
    assert [facts.get(name) for name in ("broken", "node_id", "release")] == expected
    assert "installed" in facts


def test_parts_that_do_not_fit_on_the_disk_are_refused_before_any_change(host):
    host.program("df", "echo; echo /dev/disk 1000 800 200 80% /")

    assert (
        "has 200 MB free, and the release needs 250" in host.step("missing", LIBRARIES, "swarmlet-1").stderr
    )
    assert host.reports("missing", "swarmlet-1") == {"missing": "swarmlet-1"}
    assert not host.base.exists()


def test_an_interrupted_or_failed_copy_leaves_no_archives_to_pile_up(host):
    interrupted_folder = Path(host.reports("stage")["folder"])
    folder = Path(host.reports("stage")["folder"])
    (folder / f"{LIBRARIES}.tar.gz").write_text("cut short")

    assert not interrupted_folder.exists()
    assert host.step("unpack", folder).returncode == 1
    assert list(host.base.glob("staging.*")) == []


def test_the_release_of_0_12_that_ran_last_is_kept_also_after_a_downgrade_to_it(host):
    host.upgrade("abandoned")
    host.program("opt/releases/0.12/bin/swarmlet", "true")
    (host.base / "current").unlink()
    (host.base / "current").symlink_to("releases/0.12")

    host.upgrade("next")

    assert host.names("releases") == ["0.12", "next"]


def test_by_hand_only_missing_parts_are_unpacked_and_two_bundles_in_one_folder_are_refused(host):
    host.upgrade("1", layer=LIBRARIES)
    host.program("opt/releases/1/bin/python", "true")
    host.program("id", "echo 0")
    for name in (f"python-1-{MACHINE}-1", LIBRARIES, "swarmlet-1"):
        write_archive(host.root / f"bundle/{name}.tar.gz")
    (host.root / "bundle/bootstrap.sh").write_text(host.script)
    install = ["env", f"SWARMLET_DIRECTORY={host.base}", "sh", host.root / "bundle/bootstrap.sh", "install"]

    assert subprocess.run(install).returncode == 0
    assert [path.parent.name for path in host.base.glob("*/*/file")] == [f"python-1-{MACHINE}-1"]

    write_archive(host.root / "bundle/swarmlet-0.tar.gz")
    assert "copy the bundle again" in subprocess.run(install, capture_output=True, text=True).stderr


def test_a_package_failure_without_internet_names_that_cause_first(host, tmp_path):
    (tmp_path / "apt-get").write_text(APT_WITHOUT_INTERNET)
    (tmp_path / "apt-get").chmod(0o755)

    done = host.step("packages", "docker.io")

    assert done.returncode == 1
    assert "access to the internet, or a proxy: http://debian.invalid" in done.stderr.splitlines()[0]


def test_the_archives_of_an_interrupted_copy_count_as_free_space(host):
    host.program("df", "echo; echo /dev/disk 1000 751 249 75% /")
    (Path(host.reports("stage")["folder"]) / "archive").write_bytes(os.urandom(2 << 20))

    assert host.reports("missing", LIBRARIES, "swarmlet-1") == {"missing": f"{LIBRARIES} swarmlet-1"}
