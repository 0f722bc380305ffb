"""A sample service for the Engine API, and its stored form."""

from swarmlet.api import pb
from tests.unit.engineapi.api import Api

SPEC = {
    "Name": "web",
    "Labels": {"a": "b"},
    "TaskTemplate": {"ContainerSpec": {"Image": "nginx:1"}, "ForceUpdate": 0},
    "Mode": {"Replicated": {"Replicas": 2}},
    "EndpointSpec": {"Mode": "vip", "Ports": [{"TargetPort": 80, "PublishedPort": 8080}]},
}


def stored(api: Api, name: str = "web") -> pb.Service:
    service = api.fixture.store.view.services.by_name(name)
    assert service is not None
    return service
