"""What cloud-init sets up at a machine's first boot, and the lab's keys and settings for ssh.

The lab uses none of the user's own keys or settings, and adds nothing to them.
"""

import json
import re
import secrets
import urllib.request
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from swarmlet.lab.layout import Layout, NodeLayout
from swarmlet.lab.vms.qemu import USER_HOST, USER_MAC
from swarmlet.util.files import replace_file

SSH_CONFIG = "ssh_config"
_USER_KEY, _HOST_KEY = "user_key", "host_key"
_HOST_ALIAS = "swarmlet-lab"
_SYSTEMD_SETTINGS = "[Manager]\nDefaultDeviceTimeoutSec=15min\nDefaultTimeoutStartSec=15min\n"
"""Emulated machines that boot together on a busy host may not find their disks in systemd's 90 s."""
_READ_ENVIRONMENT = "[Service]\nEnvironmentFile=-/etc/environment\n"
_LOOPBACK_HOST = re.compile(r"^(\w+://(?:.*@)?)(?:localhost|127\.0\.0\.1|\[::1\])(?=[:/]|$)")


def write_ssh_files(shared: Path) -> None:
    """Writes the keys of the lab's user and machines, and `SSH_CONFIG`, which trusts only these."""
    for name in (_USER_KEY, _HOST_KEY):
        key = Ed25519PrivateKey.generate()
        replace_file(shared / name, [key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption())])
        public = key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH)
        (shared / f"{name}.pub").write_bytes(public + b"\n")
    (shared / "known_hosts").write_text(f"{_HOST_ALIAS} {(shared / f'{_HOST_KEY}.pub').read_text()}")
    settings = {
        "IdentityFile": ssh_path(shared / _USER_KEY),
        "IdentitiesOnly": "yes",
        "IdentityAgent": "none",
        "UserKnownHostsFile": ssh_path(shared / "known_hosts"),
        "HostKeyAlias": _HOST_ALIAS,
        "StrictHostKeyChecking": "yes",
        "BatchMode": "yes",
        "LogLevel": "ERROR",
        # The default takes seconds on an emulated processor, and the connection never leaves this host.
        "KexAlgorithms": "curve25519-sha256",
    }
    (shared / SSH_CONFIG).write_text("".join(f"{name} {value}\n" for name, value in settings.items()))


def ssh_path(path: Path) -> str:
    """The path as the value of one of ssh's settings."""
    return json.dumps(str(path).replace("%", "%%"), ensure_ascii=False)


def proxy_variables(layout: Layout) -> dict[str, str]:
    """This host's proxies, as a machine reaches them: from the environment, or from a Mac's settings."""
    proxies = urllib.request.getproxies()
    variables = {
        f"{scheme}_proxy": _LOOPBACK_HOST.sub(rf"\g<1>{USER_HOST}", url if "://" in url else f"http://{url}")
        for scheme in ("http", "https")
        if (url := proxies.get(scheme))
    }
    if variables:
        direct = ["localhost", "127.0.0.1", *(node.address for node in layout.nodes), proxies.get("no", "")]
        variables["no_proxy"] = "*" if direct[-1] == "*" else ",".join(filter(None, direct))
    return variables | {name.upper(): value for name, value in variables.items()}


def write(directory: Path, layout: Layout, node: NodeLayout, *, mac: str, shared: Path) -> None:
    """Writes the files of cloud-init's data source NoCloud, for a machine that it has not seen before."""
    flags = f"--advertise-addr {node.address} --acme-directory none"
    if node.dashboard_port:
        # The same port as on the host, so that the link of `swarmlet dashboard` works there.
        flags += f" --dashboard-addr 127.0.0.1:{node.dashboard_port}"
    environment = "".join(f'{name}="{value}"\n' for name, value in proxy_variables(layout).items())
    user_data = {
        "users": [],
        "disable_root": False,
        "ssh_authorized_keys": [(shared / f"{_USER_KEY}.pub").read_text()],
        "ssh_keys": {
            "ed25519_private": (shared / _HOST_KEY).read_text(),
            "ed25519_public": (shared / f"{_HOST_KEY}.pub").read_text(),
        },
        "manage_etc_hosts": True,
        "write_files": [
            {"path": "/etc/default/swarmlet", "content": f'SWARMLET_OPTIONS="{flags}"\n'},
            # Logins would wait for a neighbour to answer for the client's name.
            {"path": "/etc/systemd/resolved.conf.d/lab.conf", "content": "[Resolve]\nLLMNR=no\n"},
            {"path": "/etc/systemd/system.conf.d/lab.conf", "content": _SYSTEMD_SETTINGS},
            # For logins, and so for apt and pip. Also without a proxy: the disk may have an earlier lab's.
            {"path": "/etc/environment", "content": environment},
            {"path": "/etc/systemd/system/docker.service.d/lab.conf", "content": _READ_ENVIRONMENT},
            {"path": "/etc/systemd/system/swarmlet.service.d/lab.conf", "content": _READ_ENVIRONMENT},
            # Unattended upgrades would hold apt's lock, and restart the engine under the user's tasks.
            {"path": "/etc/apt/apt.conf.d/99lab", "content": 'APT::Periodic::Enable "0";\n'},
        ],
    }
    meta_data = {"instance-id": f"lab-{secrets.token_hex(8)}", "local-hostname": node.name}
    interfaces = {
        "user": {"match": {"macaddress": USER_MAC}, "set-name": "user0", "dhcp4": True},
        "lab": {"match": {"macaddress": mac}, "set-name": "lab0", "addresses": [f"{node.address}/24"]},
    }
    directory.mkdir(exist_ok=True)
    # JSON is YAML, and its quotes keep a MAC address from being read as a number.
    (directory / "user-data").write_text(f"#cloud-config\n{json.dumps(user_data)}\n")
    (directory / "meta-data").write_text(json.dumps(meta_data))
    (directory / "network-config").write_text(json.dumps({"version": 2, "ethernets": interfaces}))
