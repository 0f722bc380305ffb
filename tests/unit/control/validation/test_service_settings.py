"""Settings that cannot be carried out are refused, unless an earlier version has stored them."""

import pytest

from swarmlet.api import pb
from swarmlet.api.docker_json import from_docker
from swarmlet.api.errors import InvalidArgument
from tests.builders import a_cluster, a_config, a_service, a_task
from tests.unit.control.fakes import a_spec, make_fixture, scaled, updated
from tests.unit.engineapi.api import an_api

CONFIG = a_config("site")
REFUSED = [
    ({"DNSConfig": {"Nameservers": ["192.0.2.53", "mydns"]}}, "invalid DNS server 'mydns'"),
    ({"Hostname": "h" * 65}, "at most 64 characters, but has 65"),
    ({"Hostname": "h" * 40 + "{{.Task.ID}}"}, "at most 64 characters, but has 65"),
    ({"Privileges": {"Seccomp": {"Mode": "strict"}}}, "invalid seccomp mode 'strict'"),
    ({"Privileges": {"Seccomp": {"Profile": "e30="}}}, "custom and a profile"),
    ({"Privileges": {"AppArmor": {"Profile": "mine"}}}, "custom and a profile"),
    ({"Configs": [{"ConfigID": CONFIG.id, "ConfigName": "site", "Runtime": {}}]}, "needs a file"),
    ({"Mounts": [{"Type": "volume", "Target": "/a", "TmpfsOptions": {"Mode": 1}}]}, "tmpfs options cannot"),
]
REFUSED = [({"ContainerSpec": container}, reason) for container, reason in REFUSED] + [
    ({"Resources": {"Reservations": {"Pids": 5}}}, "not reserved"),
    ({"Resources": {"Limits": {"GenericResources": [{}]}}}, "not limited"),
]


@pytest.mark.parametrize(("template", "reason"), REFUSED)
async def test_an_invalid_setting_is_refused_unless_the_service_already_has_it(template, reason) -> None:
    plain, old, spec = a_service("plain"), a_service("old"), a_spec()
    for each in (old.spec, spec):
        each.task_template.MergeFrom(from_docker(pb.TaskSpec, template))
    cluster = a_cluster()
    cluster.spec.allowed_privileges.append("security-opt")
    fixture = make_fixture(cluster, CONFIG, plain, old)

    with pytest.raises(InvalidArgument, match=reason):
        await fixture.control.create_service(pb.CreateServiceRequest(spec=spec))
    spec.name = "plain"
    with pytest.raises(InvalidArgument, match=reason):
        await updated(fixture, plain, spec)

    await updated(fixture, old, scaled(old, 3))


@pytest.mark.parametrize("hostname", ["h" * 64, "{{.Node.Hostname}}-{{.Task.Slot}}" * 2])
async def test_a_hostname_within_the_length_limit_is_accepted(hostname: str) -> None:
    spec = a_spec()
    spec.task_template.container_spec.hostname = hostname

    await make_fixture().control.create_service(pb.CreateServiceRequest(spec=spec))


async def test_dockers_clients_are_not_shown_a_stored_name_server_that_they_cannot_read() -> None:
    service = a_service("web")
    service.spec.task_template.container_spec.dns_config.nameservers.extend(["mydns", "192.0.2.53"])
    service.previous_spec.CopyFrom(service.spec)
    async with an_api(service, a_task(service)) as api:
        for path in ("/services", "/services/web", "/tasks"):
            shown = str(await api.get(path))
            assert "192.0.2.53" in shown and "mydns" not in shown

        found = await api.get("/services/web")
        found["Spec"]["Mode"]["Replicated"]["Replicas"] = 2
        await api.post("/services/web/update", found["Spec"], version=str(found["Version"]["Index"]))

        # Scaling replaces no task.
        assert api.fixture.store.view.services.by_name("web").spec.task_template == service.spec.task_template


@pytest.mark.parametrize("options", [{"encrypt": ""}, {"Encrypted": "true"}])
async def test_a_misspelt_option_for_encryption_is_refused(options) -> None:
    spec = pb.NetworkSpec(name="back", driver_configuration=pb.Driver(options=options))

    with pytest.raises(InvalidArgument, match=next(iter(options))):
        await make_fixture(a_cluster()).control.create_network(pb.CreateNetworkRequest(spec=spec))


async def test_a_template_driver_has_no_options() -> None:
    spec = pb.ConfigSpec(name="a", data=b"a", templating=pb.Driver(name="golang", options={"a": "b"}))

    with pytest.raises(InvalidArgument, match="has no options"):
        await make_fixture().control.create_config(pb.CreateConfigRequest(spec=spec))
