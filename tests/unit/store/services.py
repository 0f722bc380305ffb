"""Service lookups and copies for the store's tests."""

from swarmlet.api import pb
from swarmlet.store.store import Store


def renamed(service: pb.Service, name: str) -> pb.Service:
    """Returns a copy of the service with another name."""
    copy = pb.Service()
    copy.CopyFrom(service)
    copy.spec.name = name
    return copy


def stored(store: Store, service: pb.Service) -> pb.Service:
    """Returns the store's current version of the service."""
    found = store.view.services.get(service.id)
    assert found is not None
    return found
