"""The source distribution and the wheel are built from the checkout, and work."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import swarmlet

ROOT = Path(__file__).parents[3]


@pytest.mark.integration
def test_program_runs_from_a_wheel_that_was_built_from_the_source_distribution(tmp_path: Path) -> None:
    (tmp_path / "build.cfg").write_text(f"[egg_info]\negg_base = {tmp_path}\n")
    build = f"from setuptools import build_meta; build_meta.build_sdist({str(tmp_path)!r})"
    environment = {**os.environ, "DIST_EXTRA_CONFIG": str(tmp_path / "build.cfg")}
    subprocess.run([sys.executable, "-c", build], cwd=ROOT, env=environment, capture_output=True, check=True)
    (archive,) = tmp_path.glob("*.tar.gz")
    subprocess.run(["tar", "-xf", archive, "-C", tmp_path], check=True)

    pip = [sys.executable, "-m", "pip", "install", "--no-index", "--no-deps", "--no-build-isolation"]
    unpacked = tmp_path / archive.name.removesuffix(".tar.gz")
    subprocess.run(
        [*pip, "--target", str(tmp_path / "installed"), str(unpacked)], capture_output=True, check=True
    )
    program = tmp_path / "installed" / "bin" / "swarmlet"
    installed = {**os.environ, "PYTHONPATH": str(tmp_path / "installed")}
    where = "import swarmlet.api.v1.objects_pb2 as found; print(found.__file__)"
    output = subprocess.run([program, "--version"], env=installed, capture_output=True, text=True, check=True)
    used = subprocess.run(
        [sys.executable, "-c", where], cwd=tmp_path, env=installed, capture_output=True, text=True, check=True
    )

    assert output.stdout == f"Swarmlet version {swarmlet.__version__}\n"
    assert Path(used.stdout).is_relative_to(tmp_path)
    assert (tmp_path / "installed" / "swarmlet" / "py.typed").exists()
    assert (tmp_path / "installed" / "swarmlet/install/files/release.lock").exists()
    assert not (tmp_path / "installed" / "tests").exists()
