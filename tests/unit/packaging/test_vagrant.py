"""Which box the Vagrantfile takes, and the box that it makes. tests/vagrant boots that."""

import json
import os
import platform
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

VAGRANT = Path(__file__).parents[3] / "vagrant"

needs_ruby = pytest.mark.skipif(shutil.which("ruby") is None, reason="ruby is not installed")
makes_box = pytest.mark.skipif(
    shutil.which("qemu-img") is None or platform.machine() != "x86_64", reason="needs qemu-img and x86-64"
)

# Loads the Vagrantfile, runs what precedes `up` for a machine, and prints the box and the providers.
FAKE_VAGRANT = """
    require "json"
    require "ostruct"
    $providers = []
    class Section < OpenStruct
      %i[define synced_folder after].each { |name| define_method(name) { |*, **| } }
      def provider(name) = $providers << name
      def before(_) = yield(self)
      def ruby = yield(nil, OpenStruct.new(provider_name: ARGV[1].to_sym, id: ARGV[2]))
    end
    module Vagrant
      def self.configure(_)
        yield config = Section.new(vm: Section.new, trigger: Section.new)
        print JSON.dump([config.vm.box, config.vm.box_url, $providers.first])
      end
    end
    load ARGV[0]
"""


def up(*machine, **variables):
    command = ["ruby", "-e", FAKE_VAGRANT, VAGRANT / "Vagrantfile", *machine]
    environment = {"PATH": os.environ["PATH"], **variables}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


def make_box(directory, image):
    (directory / "keys").write_text("ssh-rsa first\nssh-ed25519 second\n")
    command = [sys.executable, VAGRANT / "make_box.py", directory / "made/debian.box", directory / "keys"]
    environment = {**os.environ, "SWARMLET_IMAGE": str(image), "XDG_CACHE_HOME": str(directory)}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


@needs_ruby
@pytest.mark.parametrize(
    ("variables", "name", "url"),
    [
        ({"SWARMLET_BOX": "mine"}, "mine", None),
        ({"SWARMLET_BOX": "mine", "SWARMLET_BOX_URL": "/a.box"}, "mine", "/a.box"),
        ({"SWARMLET_BOX_URL": "/a.box"}, "debian/bookworm64", "/a.box"),
    ],
)
def test_a_box_of_the_users_own_is_taken_as_it_is(variables, name, url):
    assert json.loads(up("virtualbox", **variables).stdout) == [name, url, "virtualbox"]


@needs_ruby
def test_another_provider_is_sent_to_the_lab_of_virtual_machines():
    done = up("virtualbox")

    assert done.returncode == 1
    assert "swarmlet lab up --vms" in done.stderr and "SWARMLET_BOX" in done.stderr


@needs_ruby
def test_a_machine_that_exists_starts_with_any_provider_and_no_registry():
    done = up("virtualbox", "its-id")

    box_file = str(VAGRANT / ".vagrant/debian-13.box")
    assert json.loads(done.stdout) == ["swarmlet-debian-13", box_file, "libvirt"]


@needs_ruby
def test_programs_are_taken_from_the_checkouts_environment(tmp_path):
    (tmp_path / "vagrant").mkdir()
    shutil.copy(VAGRANT / "Vagrantfile", tmp_path / "vagrant")
    python = tmp_path / ".venv/bin/python3"
    python.parent.mkdir(parents=True)
    python.write_text("#!/bin/sh\necho of the checkout\n")
    python.chmod(0o755)
    script = f'{FAKE_VAGRANT}; puts; system("python3", "--version")'

    command = ["ruby", "-e", script, tmp_path / "vagrant/Vagrantfile", "libvirt", "its-id"]

    assert "of the checkout" in subprocess.check_output(command, env={"PATH": os.environ["PATH"]}, text=True)


@makes_box
def test_the_box_has_the_enlarged_image_and_a_seed_with_the_keys(tmp_path):
    image = tmp_path / "a, b.qcow2"
    subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", image, "1G"], check=True)
    before = image.read_bytes()

    done = make_box(tmp_path, image)

    assert done.returncode == 0, done.stderr
    with tarfile.open(tmp_path / "made/debian.box") as box:
        disks = json.load(box.extractfile("metadata.json"))["disks"]
        root, seed = (box.extractfile(disk["path"]).read() for disk in disks)
    size_in_header = int.from_bytes(root[24:32])
    assert size_in_header == 20 * 2**30
    assert b"CIDATA" in seed and b'["ssh-rsa first", "ssh-ed25519 second"]' in seed
    assert image.read_bytes() == before
    assert [path.name for path in tmp_path.glob("made/*")] == ["debian.box"]


@makes_box
@pytest.mark.parametrize(
    ("name", "message"),
    [("absent", "SWARMLET_IMAGE {} is neither a file nor"), ("keys", "{} is not a qcow2 image")],
)
def test_a_bad_image_is_named_and_leaves_no_box(tmp_path, name, message):
    done = make_box(tmp_path, tmp_path / name)

    assert done.returncode == 1
    assert message.format(tmp_path / name) in done.stderr
    assert not list(tmp_path.glob("made/*"))
