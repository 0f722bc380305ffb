"""The disk of a virtual machine: a plain Debian, made by debootstrap from this machine's own mirror.

The machines have no way out, so it brings along what they will be asked to install: Debian's packages
where apt keeps what it has fetched, and the wheels of a directory in /srv/wheels.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

from tests.vm.uml import MODULES

_CACHE = Path("/var/cache/swarmlet/vm")
_SIZE = "6G"
_INCLUDED = (
    "dbus", "systemd-sysv", "udev", "kmod", "openssh-server",
    "ca-certificates", "python3-apt",
    "iptables", "ipvsadm",
)  # fmt: skip
# Those that the roles install.
_FETCHED = ("docker.io", "iproute2", "nftables", "python3-venv")

_INSIDE = """
set -eu
# The kernel has no nftables for IP.
update-alternatives --set iptables /usr/sbin/iptables-legacy
update-alternatives --set ip6tables /usr/sbin/ip6tables-legacy
apt-get clean
systemctl enable systemd-networkd systemd-network-generator
systemctl mask systemd-networkd-wait-online getty.target
# Written by the first boot of each machine.
: >/etc/machine-id
rm -f /etc/hostname
"""
_INSTALL = """
set -eu
python3 -m venv /opt/swarmlet
/opt/swarmlet/bin/pip install --no-index --find-links /srv/wheels swarmlet
"""


def make_bare(directory: Path, *, wheels: Path, key: Path) -> None:
    """Makes the file `disk` in `directory`. Who has the private half of `key` is root there."""
    root = directory / "root"
    _bootstrap(root, _INCLUDED)
    _run(directory, "chroot", str(root), "apt-get", "install", "--yes", "--download-only", *_FETCHED)
    shutil.copytree(wheels, root / "srv/wheels")
    _pack(root, key)


def make_prepared(directory: Path, *, wheels: Path, key: Path) -> None:
    """The same with an engine, and with the wheels installed in /opt/swarmlet as the docs say.

    A virtual machine would take many minutes for that.
    """
    root = directory / "root"
    _run(directory, "cp", "--archive", str(root_with_engine()), str(root))
    shutil.copytree(wheels, root / "srv/wheels")
    _run(directory, "chroot", str(root), "sh", "-c", _INSTALL)
    _pack(root, key)


def root_with_engine() -> Path:
    """Made once, and kept for later runs."""
    root = _CACHE / "with-engine"
    if not root.exists():
        unfinished = _CACHE / "unfinished"
        shutil.rmtree(unfinished, ignore_errors=True)
        unfinished.mkdir(parents=True)
        _bootstrap(unfinished, (*_INCLUDED, *_FETCHED))
        unfinished.rename(root)
    return root


def _bootstrap(root: Path, packages: tuple[str, ...]) -> None:
    mirror, suite = _mirror()
    include = f"--include={','.join(packages)}"
    # In a mount namespace, with which everything that it mounts goes, also when it is interrupted.
    _run(
        root.parent,
        "unshare",
        "--mount",
        "debootstrap",
        "--variant=minbase",
        include,
        suite,
        str(root),
        mirror,
    )
    (root / "etc/apt/apt.conf.d/90lean").write_text('APT::Install-Recommends "false";\n')
    (root / "etc/fstab").write_text("/dev/ubda / ext4 defaults 0 1\n")
    _run(root.parent, "chroot", str(root), "sh", "-c", _INSIDE)
    shutil.copytree(MODULES, root / "lib/modules", dirs_exist_ok=True)


def _pack(root: Path, key: Path) -> None:
    authorized = root / "root/.ssh/authorized_keys"
    authorized.parent.mkdir(mode=0o700, exist_ok=True)
    shutil.copy(key.with_suffix(".pub"), authorized)
    _run(root.parent, "mkfs.ext4", "-q", "-d", str(root), str(root.with_name("disk")), _SIZE)
    shutil.rmtree(root)


def _mirror() -> tuple[str, str]:
    """Where this machine gets Debian from, and which release."""
    output = subprocess.run(
        ["apt-get", "indextargets", "--format", "$(ORIGIN) $(COMPONENT) $(REPO_URI) $(CODENAME)"],
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    _, _, mirror, suite = next(
        line for line in output.splitlines() if line.startswith("Debian main ")
    ).split()
    return mirror, suite


def _run(directory: Path, *command: str) -> None:
    log = directory / "image.log"
    with log.open("ab") as out:
        status = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=out,
            env={**os.environ, "LC_ALL": "C"},
            check=False,
        ).returncode
    assert status == 0, f"{command[0]}: {log.read_text(errors='replace')[-3000:]}"
