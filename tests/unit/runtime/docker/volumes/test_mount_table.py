"""Which paths a node takes for shared with other nodes."""

import pytest

from swarmlet.api import pb
from swarmlet.rules.data.storage import is_shared
from swarmlet.runtime.docker.volumes.mount_table import read_mounts

MOUNTED = r"""
/dev/sda1 / ext4 rw 0 0
nas:/export /mnt/nas nfs4 rw 0 0
/dev/sdb1 /mnt/nas/scratch xfs rw 0 0
gluster:/shop /mnt/my\040files fuse.glusterfs rw 0 0
disk1:disk2 /mnt/pool fuse.mergerfs rw 0 0
systemd-1 /mnt/later autofs rw 0 0
systemd-1 /mnt/usb autofs rw 0 0
nas:/old /mnt/hidden nfs rw 0 0
/dev/sdc1 /mnt/hidden ext4 rw 0 0
share /mnt/host virtiofs rw 0 0
systemd-1 /mnt/bucket autofs rw,direct 0 0
systemd-1 /mnt/unit autofs rw,direct 0 0
/etc/auto.misc /misc autofs rw,indirect 0 0
/etc/auto.home /home autofs rw,indirect 0 0
/etc/auto.direct /data autofs rw,direct 0 0
/etc/auto.program /program autofs rw,indirect 0 0
-hosts /net autofs rw,indirect 0 0
"""
FSTAB = """
# nas:/commented /mnt/usb nfs defaults 0 0
nas:/later /mnt/later/ nfs x-systemd.automount 0 0
nas:/failed /mnt/failed nfs nofail 0 0
s3:bucket /mnt/bucket rclone x-systemd.automount 0 0
"""
FILES = {
    "proc/self/mounts": MOUNTED,
    "etc/fstab": FSTAB,
    "etc/systemd/system/mnt-unit.mount": "[Mount]\nWhat=nas:/unit\nWhere=/mnt/unit\nType=nfs\n",
    "etc/systemd/system/mnt-off.mount": "[Mount]\nWhat=nas:/off\nWhere=/mnt/off\nType=nfs\n",
    "etc/auto.misc": (
        "#old nas:/old\nnas -rw,soft \\\n nas:/export\nsmb -fstype=cifs,rw ://nas/share\n"
        "cd -fstype=iso9660,ro :/dev/cdrom\n"
    ),
    "etc/auto.home": "* nas:/home/&\nguest :/srv/guest\n",
    "etc/auto.direct": "/data nas:/data\n/unused nas:/unused\n",
    "etc/auto.program": "#!/bin/sh\necho nas:/export\n",
}


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/mnt/nas", True),
        ("/mnt/nas/db", True),
        ("/mnt/my files/db", True),
        ("/mnt/later/db", True),
        ("/mnt/bucket/db", True),
        ("/mnt/unit/db", True),
        ("/misc/nas/db", True),
        ("/misc/smb/db", True),
        ("/home/ann", True),
        ("/data/db", True),
        ("/net/nas/export", True),
        ("/misc/cd", False),
        ("/misc/old", False),
        ("/home/guest/db", False),
        ("/unused/db", False),
        ("/program/echo", False),
        ("/mnt/off/db", False),
        ("/mnt/host/db", False),
        ("/srv/db", False),
        ("/mnt/nas2", False),
        ("/mnt/nas/scratch/db", False),
        ("/mnt/pool/db", False),
        ("/mnt/usb/db", False),
        ("/mnt/hidden/db", False),
        ("/mnt/failed/db", False),
    ],
)
def test_a_path_is_shared_if_its_innermost_enclosing_mount_is_shared(tmp_path, path, expected):
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)

    node = pb.Node(description={"volumes": read_mounts(tmp_path)})

    assert is_shared(node, path) is expected
