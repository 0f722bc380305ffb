"""A release runs in a root file system that has only glibc, on both processors."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from swarmlet.install.release.parts import parts_for

pytestmark = [pytest.mark.root, pytest.mark.timeout(1800)]

GLIBC = ("ld-linux*", "libc.so.6", *(f"lib{name}.so.?" for name in ("m", "dl", "pthread", "rt", "util")))
IMPORT_ALL = """
import importlib, pkgutil, ssl, sqlite3, zoneinfo, compression.zstd, swarmlet

modules = [module.name for module in pkgutil.walk_packages(swarmlet.__path__, "swarmlet.")]
for name in modules:
    importlib.import_module(name)
zoneinfo.ZoneInfo("Europe/Berlin")
assert "/usr/share/zoneinfo" in zoneinfo.TZPATH
print(len(modules), ssl.get_default_verify_paths().openssl_cafile)
"""


@pytest.fixture
def root(tmp_path):
    """In memory, because writing a release to the disk stalls the Raft logs of other tests."""
    if os.geteuid() != 0:
        pytest.skip("needs root")
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", tmp_path], check=True)
    yield tmp_path
    subprocess.run(["umount", tmp_path], check=True)


@pytest.mark.parametrize(
    ("machine", "glibc"),
    [
        ("x86_64", "/lib/x86_64-linux-gnu"),
        pytest.param("aarch64", "/usr/aarch64-linux-gnu/lib", marks=pytest.mark.deploy),
    ],
)
def test_every_module_imports(root, machine, glibc):
    emulator = [] if machine == os.uname().machine else [shutil.which(f"qemu-{machine}-static")]
    if not Path(glibc).is_dir() or not all(emulator):
        pytest.skip(f"needs glibc in {glibc}, and qemu-user-static for another processor")
    (root / "lib").mkdir()
    (root / "lib64").symlink_to("lib")
    for file in (*emulator, *(file for pattern in GLIBC for file in Path(glibc).glob(pattern))):
        shutil.copy(file, root / "lib")
    for part in parts_for(machine):
        (directory := root / part.location.relative_to("/")).mkdir(parents=True)
        subprocess.run(["tar", "-xzC", directory], input=part.archive(), check=True)
    python, _, release = (part.location for part in parts_for(machine))
    # The loader finds the interpreter's libraries by /proc/self/exe.
    enter = ["unshare", "--mount", f"--root={root}", "--mount-proc"]
    (root / "proc").mkdir()
    command = [*(f"/lib/{Path(path).name}" for path in emulator), release / "bin/python", "-c", IMPORT_ALL]

    result = subprocess.run([*enter, *command], env={"PATH": "/usr/bin"}, capture_output=True, text=True)

    assert result.returncode == 0, result.stderr
    count, authorities = result.stdout.split()
    assert int(count) > 1000 and authorities.startswith(f"{python}/")
