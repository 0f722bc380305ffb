"""Scheduled backups of the state, whose unchanged parts restic stores once."""

import hashlib
import os

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.node.backup import file_format

FILES = os.urandom(5000)


@pytest.fixture(autouse=True)
def cheap_keys(monkeypatch):
    monkeypatch.setattr(file_format, "SCRYPT_N", 64)


def encoded(*parts):
    header = pb.BackupHeader(format=1, cluster_id="swarm", payload_bytes=sum(map(len, parts)))
    return file_format.encode_parts(header, parts, "passphrase")


def test_unchanged_part_has_the_same_bytes_in_the_next_backup():
    first, second = encoded(b"tasks", FILES), encoded(b"other tasks", FILES)

    assert first[-5000:-64] in second and FILES[:16] not in second
    sealed = file_format.decode(second, "file")
    assert (sealed.open("passphrase"), sealed.header.format) == (b"other tasks" + FILES, 1)


def test_a_wrong_passphrase_and_swapped_parts_are_refused():
    straight, exchanged = encoded(b"one", b"two"), encoded(b"two", b"one")
    forged = exchanged[:-64] + straight[-64:-32]

    for content, passphrase in (
        (straight, "wrong"),
        (forged + hashlib.sha256(forged).digest(), "passphrase"),
    ):
        with pytest.raises(InvalidArgument, match="wrong passphrase"):
            file_format.decode(content, "file").open(passphrase)
