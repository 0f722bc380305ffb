"""QEMU's command line for each kind of host. The hosts are pretended, with scripts in place of QEMU."""

import grp
import os
import platform
import sys
from pathlib import Path

import pytest

from swarmlet.api.errors import FailedPrecondition
from swarmlet.lab.vms import download, qemu

GUEST = qemu.Guest(
    "manager1",
    *(Path("/a,b", name) for name in ("disk", "seed", "console", "link")),
    "52:54:0:0:0:1",
    2201,
    768,
)
HOMEBREW_FIRMWARE = "share/qemu/edk2-aarch64-code.fd"
DEBIAN_FIRMWARE = "share/AAVMF/AAVMF_CODE.fd"


@pytest.fixture
def host(tmp_path, monkeypatch):
    def pretend(system, machine, *, accelerates=True, firmware="", version="9.2.0", without=""):
        monkeypatch.setattr(sys, "platform", system)
        monkeypatch.setattr(platform, "machine", lambda: machine)
        monkeypatch.setenv("PATH", str(tmp_path / "bin"))
        refusal = "" if accelerates else "echo 'no hypervisor' >&2; exit 1"
        script = f'#!/bin/sh\n[ "$1" != --version ] || {{ echo QEMU version {version}; exit; }}\n{refusal}'
        (tmp_path / "bin").mkdir()
        for name in {"qemu-system-x86_64", "qemu-system-aarch64", "qemu-img"} - {without}:
            (tmp_path / "bin" / name).write_text(script)
            (tmp_path / "bin" / name).chmod(0o755)
        (tmp_path / "kvm").touch()
        if firmware:
            (tmp_path / firmware).parent.mkdir(parents=True)
            (tmp_path / firmware).touch()

    return pretend


def values(command, option):
    return [command[at + 1] for at, word in enumerate(command) if word == option]


@pytest.mark.parametrize(
    ("system", "machine", "accelerates", "firmware", "expected"),
    [
        ("linux", "x86_64", True, "", "x86_64 q35 kvm host amd64"),
        ("linux", "aarch64", True, DEBIAN_FIRMWARE, "aarch64 virt,gic-version=host kvm host arm64"),
        ("darwin", "arm64", True, HOMEBREW_FIRMWARE, "aarch64 virt hvf host arm64"),
        ("darwin", "x86_64", True, "", "x86_64 q35 hvf host,-avx512vl,-pdpe1gb amd64"),
        (
            "linux",
            "x86_64",
            False,
            "",
            "x86_64 q35 tcg,tb-size=256 qemu64,+ssse3,+sse4.1,+sse4.2,+popcnt,+aes,+pclmulqdq amd64",
        ),
        ("linux", "aarch64", False, DEBIAN_FIRMWARE, "aarch64 virt tcg,tb-size=256 cortex-a72 arm64"),
        ("darwin", "arm64", False, HOMEBREW_FIRMWARE, "aarch64 virt tcg,tb-size=256 cortex-a72 arm64"),
    ],
)
def test_each_host_platform_gets_its_qemu_binary_accelerator_firmware_and_image(
    host, tmp_path, system, machine, accelerates, firmware, expected
):
    host(system, machine, accelerates=accelerates, firmware=firmware)
    architecture, *hardware, image = expected.split()

    found = qemu.find()
    command = found.machine_command(GUEST)

    assert command[0] == str(tmp_path / f"bin/qemu-system-{architecture}")
    assert [
        value for option in ("-machine", "-accel", "-cpu") for value in values(command, option)
    ] == hardware
    flash = [drive.rpartition("file=")[2] for drive in values(command, "-drive") if "pflash" in drive]
    assert flash == ([str(tmp_path / firmware)] if firmware else [])
    assert download.debian_url(found.architecture).endswith(f"/latest/debian-13-genericcloud-{image}.qcow2")
    assert ("no hypervisor" in found.why_emulated) == found.is_emulated == (not accelerates)


def test_a_machine_listens_only_on_loopback_and_queries_no_cloud_metadata(host):
    host("linux", "x86_64")

    command = qemu.find().machine_command(GUEST)

    assert values(command, "-netdev") == [
        "user,id=user,ipv6=off,net=192.168.76.0/24,hostfwd=tcp:127.0.0.1:2201-:22",
        "stream,id=lab,server=off,addr.type=unix,addr.path=/a,,b/link",
    ]
    assert values(command, "-m") == ["768"]
    assert values(command, "-display") == ["none"]
    assert values(command, "-smbios") == ["type=1,serial=ds=nocloud"]


def test_without_kvm_qemu_emulates_and_a_remedy_is_shown(host, tmp_path, monkeypatch):
    host("linux", "x86_64")
    with monkeypatch.context() as denied:
        denied.setattr(qemu.os, "access", lambda path, _: path != tmp_path / "kvm")
        (tmp_path / "kvm").chmod(0o600)
        assert "run `sudo chown $USER " in qemu.find().why_emulated
        group = os.getgid() or 1
        os.chown(tmp_path / "kvm", -1, group)
        (tmp_path / "kvm").chmod(0o660)
        assert f"`sudo usermod -aG {grp.getgrgid(group).gr_name} $USER`" in qemu.find().why_emulated

    (tmp_path / "kvm").unlink()
    assert "turn on virtualization" in qemu.find().why_emulated


@pytest.mark.parametrize(
    ("system", "machine", "lacks", "message"),
    [
        ("linux", "x86_64", {"without": "qemu-system-x86_64"}, "apt install qemu-system-x86 qemu-utils"),
        ("linux", "x86_64", {"without": "qemu-img"}, "qemu-img is missing"),
        ("darwin", "arm64", {"without": "qemu-system-aarch64"}, "brew install qemu"),
        ("linux", "aarch64", {}, "firmware .* qemu-efi-aarch64"),
        ("linux", "x86_64", {"version": "6.2.0"}, "has version 6.2, and the lab needs 7.2"),
        ("linux", "riscv64", {}, "this is linux on riscv64"),
    ],
)
def test_missing_host_requirements_are_reported(host, system, machine, lacks, message):
    host(system, machine, **lacks)

    with pytest.raises(FailedPrecondition, match=message):
        qemu.find()
