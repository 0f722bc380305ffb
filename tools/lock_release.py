"""Renews swarmlet/install/files/release.lock. Run it on Linux, after renewing requirements.lock.

It takes conda-forge's newest Python of .python-version, and the dependencies in the versions of
requirements.lock. Servers get a security update of Python or OpenSSL only this way.
"""

import asyncio
import hashlib
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

import rattler
from packaging.requirements import Requirement
from rattler.package.build_string import BuildString

from swarmlet.install.release.lock import GLIBC_MINOR, MACHINES, pip_target

ROOT = Path(__file__).parents[1]
CHANNEL = "conda-forge"
SUBDIRECTORIES = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}
PACKAGES = {
    *("python", "openssl", "libffi", "libzlib", "zstd", "bzip2", "liblzma", "libexpat", "libmpdec"),
    *("libuuid", "libsqlite", "icu", "libgcc", "libstdcxx"),
}
"""What the daemon loads of the packages that Python depends on. gRPC's wheel needs libstdcxx."""
DOWNLOADERS = {"pip", "py-rattler"}
"""Only the user's computer needs these dependencies."""
WITHOUT_WHEEL = {"pysyncobj"}
"""Plain Python without dependencies, which is taken from its source archive."""


def solve_interpreter(machine: str) -> list[rattler.RepoDataRecord]:
    specs = [f"python={(ROOT / '.python-version').read_text().strip()}", "libstdcxx"]
    server = [
        rattler.GenericVirtualPackage(rattler.PackageName(name), rattler.Version(number), BuildString("0"))
        for name, number in (("__glibc", f"2.{GLIBC_MINOR}"), ("__unix", "0"))
    ]
    platforms = [SUBDIRECTORIES[machine], "noarch"]
    records = asyncio.run(rattler.solve([CHANNEL], specs, platforms=platforms, virtual_packages=server))
    return [record for record in records if record.name.normalized in PACKAGES]


def resolve_libraries(python_version: str, machine: str) -> dict[str, str]:
    """Returns the digests of the dependencies' files, by file name."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    requirements = [Requirement(text) for text in project["dependencies"]]
    wheels = [str(entry) for entry in requirements if entry.name not in DOWNLOADERS | WITHOUT_WHEEL]
    with tempfile.TemporaryDirectory() as folder:
        pip = [sys.executable, "-m", "pip", "download", "--quiet", f"--dest={folder}"]
        pip += [f"--constraint={ROOT / 'requirements.lock'}", *pip_target(python_version, machine)]
        subprocess.run([*pip, "--only-binary=:all:", *wheels], check=True)
        subprocess.run([*pip, "--no-deps", *WITHOUT_WHEEL], check=True)
        return {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in Path(folder).iterdir()}


def main() -> None:
    records = {machine: solve_interpreter(machine) for machine in MACHINES}
    pythons = (
        record for machine in MACHINES for record in records[machine] if record.name.normalized == "python"
    )
    (python_version,) = {str(record.version) for record in pythons}
    libraries = {machine: resolve_libraries(python_version, machine).items() for machine in MACHINES}
    portable_libraries = set.intersection(*map(set, libraries.values()))
    tables = {"libraries.any": portable_libraries}
    for machine in MACHINES:
        tables[f"libraries.{machine}"] = libraries[machine] - portable_libraries
        tables[f"interpreter.{machine}"] = {
            (f"{record.subdir}/{record.file_name}", record.sha256.hex()) for record in records[machine]
        }
    lines = ["# The files of a release, with their SHA-256 digests. Written by tools/lock_release.py."]
    lines += [f'python = "{python_version}"', f'channel = "{CHANNEL}"']
    for table, digests in sorted(tables.items()):
        lines += ["", f"[{table}]", *(f'"{name}" = "{digest}"' for name, digest in sorted(digests))]
    (ROOT / "swarmlet/install/files/release.lock").write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()
