import shutil
import subprocess
import sys

import pytest

from swarmlet.lab import cluster
from swarmlet.lab.vms import qemu


@pytest.fixture(autouse=True)
def own_cache_and_no_kvm(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(qemu, "_KVM", tmp_path / "kvm")


@pytest.fixture
def lab_directory(tmp_path_factory):
    """The directory of a lab: short, and with characters that mean something to QEMU and ssh."""
    directory = tmp_path_factory.mktemp("vms") / "a, %b"
    yield directory
    cluster.clear(directory)


@pytest.fixture
def real_qemu():
    if sys.platform != "linux" or not all(map(shutil.which, ("qemu-system-x86_64", "qemu-img", "ssh"))):
        pytest.skip("not installed: qemu-system-x86, qemu-utils or openssh-client")
    return qemu.find()


@pytest.fixture
def empty_image(real_qemu, tmp_path):
    """An empty disk image, with which QEMU starts but never boots."""
    image = tmp_path / "empty.qcow2"
    subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", image, "1G"], check=True)
    return image
