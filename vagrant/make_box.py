"""Makes a Vagrant box for libvirt from Debian's cloud image. The Vagrantfile runs it: `make_box.py BOX KEYS`.

The image has no user. So the box has a second disk, from which cloud-init makes the user `vagrant` with the
public keys in the file KEYS. Vagrant replaces these at its first login.
"""

import json
import os
import platform
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

try:
    from swarmlet.api.errors import FailedPrecondition, SwarmletError
    from swarmlet.lab.vms import disks, download
except (ImportError, SyntaxError):  # fmt: skip
    # The parentheses let an older Python get this far.
    sys.exit(f"{sys.executable} lacks Swarmlet: make the checkout's environment, as vagrant/README.md says")

_ARCHITECTURE = "x86_64"
_SIZE_BYTES_MIN = 20 << 30


def main() -> None:
    box, keys = map(Path, sys.argv[1:])
    source = os.environ.get("SWARMLET_IMAGE") or download.debian_url(_ARCHITECTURE)
    try:
        _check_host()
        make_box(box, download.fetch(source, download.cache_directory()), keys.read_text().splitlines())
    except (SwarmletError, OSError) as error:
        # The lab's advice names the flag of `swarmlet lab up`.
        sys.exit("cannot make the box: " + str(error).replace("--image", "SWARMLET_IMAGE"))
    except KeyboardInterrupt:
        sys.exit(130)


def make_box(box: Path, image: Path, keys: list[str]) -> None:
    """Writes the file `box`, whole or not at all. Raises InvalidArgument, FailedPrecondition or OSError."""
    size = max(disks.virtual_size(image), _SIZE_BYTES_MIN)
    box.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=box.parent) as name:
        scratch = Path(name)
        shutil.copyfile(image, scratch / "root.qcow2")
        _qemu_img(scratch, "resize", "-f", "qcow2", "root.qcow2", str(size))
        _write_seed(scratch / "seed", keys)
        folder = "driver=vvfat,dir=seed,label=CIDATA"
        _qemu_img(scratch, "convert", "--image-opts", folder, "-O", "qcow2", "seed.qcow2")
        metadata = {"provider": "libvirt", "disks": [{"path": "root.qcow2"}, {"path": "seed.qcow2"}]}
        (scratch / "metadata.json").write_text(json.dumps(metadata))
        with tarfile.open(scratch / "box", "w") as archive:
            for member in ("metadata.json", "root.qcow2", "seed.qcow2"):
                archive.add(scratch / member, member)
        (scratch / "box").replace(box)


def _check_host() -> None:
    if platform.machine() != _ARCHITECTURE:
        raise FailedPrecondition(
            f"it is for x86-64, and this computer is {platform.machine()}; use `swarmlet lab up --vms`"
        )
    if shutil.which("qemu-img") is None:
        raise FailedPrecondition("qemu-img is not installed; on Debian and Ubuntu, install qemu-utils")


def _write_seed(directory: Path, keys: list[str]) -> None:
    """Writes the files of cloud-init's data source NoCloud."""
    user = {
        "name": "vagrant",
        "shell": "/bin/bash",
        "sudo": "ALL=(ALL) NOPASSWD:ALL",
        "ssh_authorized_keys": keys,
    }
    user_data = {
        "users": [user],
        # Vagrant names the machine, and cloud-init would undo that at the next boot.
        "preserve_hostname": True,
        "manage_etc_hosts": False,
        "ssh_genkeytypes": ["ed25519"],
    }
    directory.mkdir()
    (directory / "user-data").write_text(f"#cloud-config\n{json.dumps(user_data)}\n")
    (directory / "meta-data").write_text(json.dumps({"instance-id": "vagrant"}))


def _qemu_img(directory: Path, *arguments: str) -> None:
    command = ["qemu-img", *arguments]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise FailedPrecondition(done.stderr.strip())


if __name__ == "__main__":
    main()
