"""A spec that a client reads, changes and sends back differs only in what the client has changed."""

from copy import deepcopy

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.api import pb
from swarmlet.api.defaults import with_defaults
from swarmlet.api.docker_json import from_docker, to_docker
from swarmlet.engineapi.preserve_fields import preserve_fields
from swarmlet.engineapi.services import _to_docker_spec
from tests.builders import a_service
from tests.unit.api.strategies import messages
from tests.unit.engineapi.api import an_api

CHANGES = {
    "Labels": {"changed-by-client": "yes"},
    "TaskTemplate.ForceUpdate": 7,
    "TaskTemplate.ContainerSpec.Image": "another:image",
    "TaskTemplate.ContainerSpec.StopGracePeriod": 7,
    "TaskTemplate.ContainerSpec.DNSConfig.Search": ["example.invalid"],
    "TaskTemplate.Resources.Limits.MemoryBytes": 7,
    "TaskTemplate.RestartPolicy.MaxAttempts": 7,
    "TaskTemplate.Placement.Constraints": ["node.role==worker"],
    "UpdateConfig.Parallelism": 7,
}


def changed(document, path):
    *parents, key = path.split(".")
    part = document
    for parent in parents:
        part = part.setdefault(parent, {})
    part[key] = CHANGES[path]
    return from_docker(pb.ServiceSpec, document)


@pytest.mark.integration
@given(
    messages(pb.ServiceSpec),
    messages(pb.ContainerSpec),
    st.sampled_from(sorted(CHANGES)),
    st.booleans(),
    st.sampled_from([(1, 24), (1, 41), (1, 52)]),
)
def test_any_spec_changes_only_where_the_client_has_changed_it(spec, container, path, has_defaults, version):
    spec.task_template.container_spec.CopyFrom(container)
    read = with_defaults(pb.Service(spec=spec)).spec if has_defaults else spec
    requested = changed(_to_docker_spec(read), path)

    preserve_fields(requested, spec, version)

    assert to_docker(requested) == to_docker(changed(to_docker(spec), path))


async def test_defaults_and_ordering_that_dockers_client_adds_to_updates_are_not_stored():
    service = a_service("web")
    for name in "ba":
        service.spec.task_template.container_spec.mounts.add(source=f"/{name}", target=f"/{name}")
    expected = deepcopy(service.spec)
    expected.task_template.force_update = 1
    expected.update_config.CopyFrom(pb.UpdateConfig(parallelism=1, delay_ns=7))
    async with an_api(service) as api:
        found = await api.get("/v1.41/services/web?insertDefaults=true")
        spec = found["Spec"]
        spec["UpdateConfig"]["Delay"] = 7
        spec["TaskTemplate"] |= {"ForceUpdate": 1, "Resources": {"Limits": {}}, "Placement": {}}
        spec["TaskTemplate"]["ContainerSpec"]["Mounts"].reverse()

        await api.post("/v1.41/services/web/update", spec, version=str(found["Version"]["Index"]))

        assert api.fixture.store.view.services.by_name("web").spec == expected
