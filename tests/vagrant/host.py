"""A computer with Vagrant and libvirt, in namespaces of its own. Its guests are emulated. Needs root."""

import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil

from tests.deploy.playbook_swarm import until
from tests.deploy.wheels import copy_downloads

ROOT = Path(__file__).parents[2]
PROGRAMS = ("vagrant", "libvirtd", "virsh", "dnsmasq", "qemu-system-x86_64", "qemu-img", "busybox", "curl")

# Vagrant merges the user's own Vagrantfile into the project's.
_EMULATION = f"""
Vagrant.configure("2") do |config|
  config.vm.boot_timeout = 1800
  config.ssh.connect_timeout = 120
  config.vm.provision "shell", path: "{Path(__file__).with_name("emulation.sh")}"
  config.vm.provider "libvirt" do |machine|
    machine.driver = "qemu"
    machine.cpu_mode = "custom"
    machine.cpu_model = "Nehalem"
    machine.graphics_type = "none"
  end
end
"""


class Host:
    def __init__(self, directory: Path, pid: int, image: str) -> None:
        self.directory = directory
        self._inside = [
            "nsenter",
            f"--target={pid}",
            "--net",
            "--mount",
            "--pid",
            f"--wd={directory / 'checkout/vagrant'}",
        ]
        self._environment = {
            "PATH": "/usr/sbin:/usr/bin",
            "HOME": str(directory),
            "LC_ALL": "C.UTF-8",
            "SWARMLET_IMAGE": image,
            "SWARMLET_CPUS": "1",
            "VAGRANT_CHECKPOINT_DISABLE": "1",
            "VAGRANT_BOX_UPDATE_CHECK_DISABLE": "1",
            "ANSIBLE_TIMEOUT": "300",
            "SWARMLET_DOWNLOADS": str(directory / "downloads"),
        }

    def start(self, *command: str, **options) -> subprocess.Popen[bytes]:
        """Starts a program in the folder of the Vagrantfile."""
        return subprocess.Popen([*self._inside, *command], env=self._environment, **options)

    def run(self, *command: str, stdin: bytes = b"") -> subprocess.CompletedProcess[str]:
        """Runs a program there. Its output and its errors also go to `commands.log`, as they come."""
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        with (
            tempfile.TemporaryFile() as given,
            (self.directory / "commands.log").open("ab", buffering=0) as log,
        ):
            given.write(stdin)
            given.seek(0)
            log.write(f"$ {' '.join(command)}\n".encode())
            process = self.start(*command, **{**pipes, "stdin": given})
            lines = []
            for line in process.stdout:
                log.write(line)
                lines.append(line.decode(errors="replace"))
        return subprocess.CompletedProcess(command, process.wait(), "".join(lines))


@contextmanager
def libvirt_host() -> Iterator[Host]:
    """With a copy of the checkout, and no box or machine yet. Nothing is left of it afterwards."""
    image = subprocess.check_output([ROOT / "tools/debian_cloud_image.sh", "prepared"], text=True).strip()
    with tempfile.TemporaryDirectory(prefix="swvg-") as name:
        directory = Path(name)
        _copy_checkout(directory / "checkout")
        copy_downloads(directory / "downloads")
        (directory / ".vagrant.d").mkdir()
        (directory / ".vagrant.d/Vagrantfile").write_text(_EMULATION)
        namespaces = ["unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
        with (directory / "libvirtd.log").open("wb") as log:
            outer = subprocess.Popen(
                [*namespaces, "sh", Path(__file__).with_name("libvirt.sh"), directory], stdout=log, stderr=log
            )
        try:
            until(lambda: bool(psutil.Process(outer.pid).children()), "the namespaces exist")
            (first,) = psutil.Process(outer.pid).children()
            until(Path(f"/proc/{first.pid}/root/run/libvirt/libvirt-sock").exists, "libvirtd listens")
            yield Host(directory, first.pid, image)
        finally:
            outer.kill()
            outer.wait()


def _copy_checkout(target: Path) -> None:
    """What the Vagrantfile and the roles read, so that the developer's own lab is not touched."""
    for name in ("ansible", "swarmlet", "vagrant"):
        shutil.copytree(ROOT / name, target / name, ignore=shutil.ignore_patterns(".vagrant", "__pycache__"))
    (target / ".venv").symlink_to(sys.prefix)
