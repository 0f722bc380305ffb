"""The store keeps unknown fields, and refuses snapshots of a higher feature level."""

import pytest

from swarmlet.api import pb
from swarmlet.api.features import VersionTooOld
from tests.builders import a_cluster, a_service, make_store

LATER_FIELD = 1000 << 3 | 2


def with_a_later_field(service: pb.Service) -> pb.Service:
    """The service with a field of text that this version does not know."""
    tag = bytes([LATER_FIELD & 0x7F | 0x80, LATER_FIELD >> 7])
    return pb.Service.FromString(service.SerializeToString() + tag + b"\x05later")


async def test_a_field_of_a_later_version_survives_changes_and_snapshots() -> None:
    store = make_store(with_a_later_field(a_service("web", id="one")))
    changed = pb.Service()
    changed.CopyFrom(next(iter(store.view.services)))
    changed.spec.mode.replicated.replicas = 7

    await store.update(lambda transaction: transaction.update(changed))
    restored = make_store()
    restored.restore(9, b"".join(store.snapshot()))

    service = restored.view.services.by_name("web")
    assert service is not None and service.spec.mode.replicated.replicas == 7
    assert service.SerializeToString().endswith(b"later")


def test_a_snapshot_of_a_higher_feature_level_is_refused_and_changes_nothing() -> None:
    later = make_store(a_cluster("later", feature_level=3), feature_level=3)
    store = make_store(a_cluster("present"), feature_level=2)

    with pytest.raises(VersionTooOld, match=r"feature level 3.* none above 2: install a newer one"):
        store.restore(9, b"".join(later.snapshot()))

    assert [cluster.spec.name for cluster in store.view.clusters] == ["present"]
