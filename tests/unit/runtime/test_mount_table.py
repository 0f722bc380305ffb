"""Which paths a node takes for shared with other nodes."""

import pytest

from swarmlet.api import pb
from swarmlet.rules.storage import is_shared
from swarmlet.runtime.docker.volumes.mount_table import parse_mounts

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
"""
FSTAB = """
# nas:/commented /mnt/usb nfs defaults 0 0
nas:/later /mnt/later/ nfs x-systemd.automount 0 0
nas:/failed /mnt/failed nfs nofail 0 0
"""


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/mnt/nas", True),
        ("/mnt/nas/db", True),
        ("/mnt/my files/db", True),
        ("/mnt/later/db", True),
        ("/srv/db", False),
        ("/mnt/nas2", False),
        ("/mnt/nas/scratch/db", False),
        ("/mnt/pool/db", False),
        ("/mnt/usb/db", False),
        ("/mnt/hidden/db", False),
        ("/mnt/failed/db", False),
    ],
)
def test_a_path_is_shared_if_the_innermost_mount_around_it_is(path, expected):
    node = pb.Node(description={"volumes": parse_mounts(MOUNTED, FSTAB)})

    assert is_shared(node, path) is expected
