"""Stands in for an accelerated QEMU: `qemu.py DIRECTORY ARGUMENT...`. Needs root.

A guest is a machine of tests/deploy, with its files in DIRECTORY. A real QEMU connects it to the user network
and to the lab's switch. This program does the part of cloud-init.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

REAL = "/usr/bin/qemu-system-x86_64"
MACHINE = Path(__file__).parents[2] / "deploy/machine.sh"
ENDS_WITH_THIS = ("setpriv", "--pdeathsig=KILL", "--bounding-set=-sys_time")
APART = ("--net", "--mount", "--uts", "--ipc", "--pid", "--fork", "--propagation=slave", "--kill-child=KILL")
# Guests share the real clock with the test's computer. This one is behind it by the seconds in /run/slept.
DATE = """#!/bin/sh
slept=$(cat /run/slept 2>/dev/null || echo 0)
case $1 in
  --set=*) echo $((slept - $(/bin/date -d "${1#*=}" +%s) + $(/bin/date +%s))) >/run/slept ;;
  *) exec /bin/date -d "$((-slept)) seconds" "$@" ;;
esac
"""


def main(directory, words):
    if "--version" in words or words[words.index("-machine") + 1] == "none":
        os.execv(REAL, [REAL, *words])
    if "-S" in words:
        return
    name, line = words[words.index("-name") + 1], "\n".join(words)
    seed = Path(re.search(r"CIDATA,dir=(.*)", line)[1])
    is_copy = b"installed.qcow2" in Path(re.search(r"unmap,file=(.*)", line)[1]).read_bytes()[:4096]
    files = directory / (name if is_copy else "installed")
    if not files.exists():
        if is_copy:
            subprocess.run(["cp", "-a", directory / "installed", files], check=True)
        first_boot(files / "changes", seed, name)
    command = [*ENDS_WITH_THIS, "unshare", *APART, "sh", MACHINE, files, name, f"{directory.name}-{name}"]
    environment = {"PATH": "/usr/sbin:/usr/bin", "MACHINE_PYTHON": "/"}
    guest = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment)
    guest.stdout.readline()
    (address,) = json.loads((seed / "network-config").read_text())["ethernets"]["lab"]["addresses"]
    user, lab = re.findall(r"(?m)^(?:user|stream),id=.*", line)
    mac = re.search(r"netdev=lab,.*mac=(.*)", line)[1]
    connect(guest.pid, user, "user", "52:54:00:4c:00:01", "192.168.76.15/24")
    connect(guest.pid, lab, "lab", mac, address)
    ip(guest.pid, "link set lo up", "route add default via 192.168.76.2")
    guest.communicate(b"go\n")


def first_boot(root, seed, name):
    given = json.loads((seed / "user-data").read_text().partition("\n")[2])
    files = {each["path"]: (each["content"], 0o644) for each in given["write_files"]}
    files["/etc/hostname"] = name, 0o644
    files["/root/.ssh/authorized_keys"] = "".join(given["ssh_authorized_keys"]), 0o600
    files["/etc/ssh/ssh_host_ed25519_key"] = given["ssh_keys"]["ed25519_private"], 0o600
    files["/etc/ssh/ssh_host_ed25519_key.pub"] = given["ssh_keys"]["ed25519_public"], 0o644
    files["/usr/local/bin/date"] = DATE, 0o755
    files["/etc/cloud/cloud.cfg"] = "", 0o644
    files["/root/.config/pip/pip.conf"] = "[global]\nno-index = true\nfind-links = /srv/wheels\n", 0o644
    # Guests share the kernel too.
    files["/usr/local/sbin/modprobe"] = files["/usr/local/sbin/sysctl"] = "#!/bin/sh\n", 0o755
    for path, (text, mode) in files.items():
        file = root / path.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(mode)


def connect(pid, backend, name, mac, address):
    tap = f"{name}{pid}"
    backends = [backend, f"tap,id=tap,ifname={tap},script=no,downscript=no,vnet_hdr=off"]
    backends += [f"hubport,id=to-{each},hubid=0,netdev={each}" for each in (name, "tap")]
    command = [*ENDS_WITH_THIS, REAL, "-nodefaults", "-display", "none", "-machine", "none", "-qmp", "stdio"]
    command += [word for each in backends for word in ("-netdev", each)]
    wire = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env={"PATH": "/usr/bin"})
    WIRES.append(wire)
    assert wire.stdout.readline()
    subprocess.run(["ip", "link", "set", tap, "netns", str(pid), "name", f"{name}0"], check=True)
    ip(pid, f"link set {name}0 address {mac} up", f"addr add {address} dev {name}0")


def ip(pid, *lines):
    command = ["nsenter", f"--net=/proc/{pid}/ns/net", "ip", "-batch", "-"]
    subprocess.run(command, input="\n".join(lines), text=True, check=True)


WIRES = []

if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
