"""Wheels that are made from what is installed here."""

import subprocess
import sys
from importlib import metadata

import pytest

from swarmlet.install import wheels


def installed_by_setup_py(site, *files):
    """As pip before 23.1 installs a package that has no wheel, such as PySyncObj."""
    info = site / "old_style-1.2.egg-info"
    info.mkdir(parents=True)
    (info / "PKG-INFO").write_text("Metadata-Version: 2.1\nName: old-style\nVersion: 1.2\n")
    (info / "top_level.txt").write_text("old_style\n")
    (site / "old_style").mkdir()
    for name in files:
        (site / "old_style" / name).write_text("ANSWER = 42\n")
    return metadata.Distribution.at(info)


@pytest.mark.integration
def test_a_pure_python_package_installed_without_a_wheel_is_copied_to_hosts(tmp_path):
    installed = installed_by_setup_py(tmp_path / "site", "__init__.py")

    wheel = wheels.repack(installed, wheels.fitting_tag(installed, {"py3-none-any"}))

    (tmp_path / wheel.name).write_bytes(wheel.content)
    pip = [sys.executable, "-m", "pip", "install", "-q", "--no-index", "--target", tmp_path / "host"]
    subprocess.run([*pip, "--find-links", tmp_path, "old-style==1.2"], check=True)
    assert (tmp_path / "host/old_style/__init__.py").read_text() == "ANSWER = 42\n"


def test_a_locally_compiled_package_without_a_wheel_is_not_copied(tmp_path):
    installed = installed_by_setup_py(tmp_path, "__init__.py", "fast.so")

    assert wheels.fitting_tag(installed, {"py3-none-any"}) == ""


def test_a_host_gets_the_tested_versions_for_its_own_python():
    old, new = (wheels.tested_versions(python, "aarch64") for python in ("3.11.2", "3.13.5"))

    assert old.keys() == new.keys() and "pywin32" not in new
    assert old["soupsieve"] != new["soupsieve"]


def test_a_package_is_copied_only_in_the_version_that_the_host_needs():
    versions = {"click": metadata.version("click"), "rich": "0.1"}

    assert list(wheels.copyable(versions, {"py3-none-any"})) == ["click"]
