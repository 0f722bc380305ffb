"""Which kept volumes without a name exceed the limits."""

from swarmlet.api import pb
from swarmlet.runtime.docker.volumes.unnamed_volumes import KEPT_MAX, surplus


def a_record(age, *, service="db", size_bytes=1, **fields):
    since = {"seconds": 10_000 - age}
    return pb.UnnamedVolume(
        name=f"{service}{age}", service=service, since=since, size_bytes=size_bytes, **fields
    )


def names(records):
    return sorted(record.name for record in surplus(records))


def test_a_restart_loop_evicts_neither_the_largest_volume_nor_a_pinned_one():
    records = [*map(a_record, range(5)), a_record(5, size_bytes=100), a_record(6, is_pinned=True)]

    assert names(records) == ["db3", "db4"]


def test_a_service_with_many_slots_evicts_only_its_own_volumes():
    jobs = [a_record(slot, service="job", slot=slot, size_bytes=10 + slot) for slot in range(KEPT_MAX + 1)]

    assert names([a_record(9000), *jobs]) == ["job0", "job1"]
