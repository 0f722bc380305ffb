"""The line of a mount says that its volume has no backup."""

import pytest

from swarmlet.compose.backup_note import backup_note

MOUNT = {"type": "volume", "source": "data", "target": "/data"}
READER = {"volumes": [{**MOUNT, "read_only": True}]}


@pytest.mark.parametrize(
    ("own", "other", "has_note"),
    [
        ({}, {}, True),
        ({"x-swarmlet": {"backup": {"cron": "@daily"}}}, {}, False),
        ({"x-swarmlet": {"pin_volumes": False}}, {}, False),
        ({"deploy": {"labels": {"swarmlet.no-backup": "/tmp,/data"}}}, {}, False),
        ({}, {**READER, "x-swarmlet": {"backup": {"cron": "@daily"}}}, False),
        ({}, {**READER, "x-swarmlet": {"backup": {"cron": "@daily", "command": "dump"}}}, True),
    ],
)
def test_the_backup_note_appears_only_for_data_without_a_backup(own, other, has_note):
    services = {"app": {"volumes": [MOUNT], **own}, "other": other}

    assert bool(backup_note(services, "app", MOUNT)) == has_note
