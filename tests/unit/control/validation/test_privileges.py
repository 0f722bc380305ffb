"""Services get only the host privileges that the cluster allows, and by default none."""

import re

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from swarmlet.rules.services.privileges import requested_privileges
from tests.builders import a_cluster, a_secret
from tests.unit.control.fakes import ControlFixture, a_spec, make_fixture


def a_powerful_spec(**privileges: object) -> pb.ServiceSpec:
    spec = a_spec()
    spec.task_template.container_spec.privileges.CopyFrom(pb.Privileges(**privileges))  # type: ignore[arg-type]
    return spec


async def allow(fixture: ControlFixture, *words: str) -> None:
    cluster = (await fixture.control.get_cluster(pb.GetClusterRequest())).cluster
    cluster.spec.allowed_privileges[:] = words
    await fixture.control.update_cluster(
        pb.UpdateClusterRequest(version=cluster.version.index, spec=cluster.spec)
    )


@pytest.mark.parametrize(
    ("privileges", "needed"),
    [
        (pb.Privileges(privileged=True), ["privileged"]),
        (pb.Privileges(devices=[pb.DeviceMapping(path_on_host="/dev/fuse")]), ["devices"]),
        (pb.Privileges(device_requests=[pb.DeviceRequest(count=-1)]), ["devices"]),
        (pb.Privileges(seccomp=pb.SeccompOptions(mode="unconfined")), ["security-opt"]),
        (pb.Privileges(apparmor=pb.AppArmorOptions(mode="disabled")), ["security-opt"]),
        (pb.Privileges(selinux_context=pb.SELinuxContext(disable=True)), ["security-opt"]),
        (pb.Privileges(unconfined_system_paths=True), ["security-opt"]),
        (pb.Privileges(no_new_privileges=True, seccomp=pb.SeccompOptions(mode="default")), []),
    ],
)
def test_only_privileges_that_weaken_isolation_need_to_be_allowed(
    privileges: pb.Privileges, needed: list[str]
) -> None:
    assert requested_privileges(privileges) == needed


async def test_a_refusal_suggests_an_allow_command_that_keeps_the_current_privileges() -> None:
    fixture = make_fixture(a_cluster())
    await allow(fixture, "devices")
    request = pb.CreateServiceRequest(spec=a_powerful_spec(privileged=True))

    with pytest.raises(
        FailedPrecondition, match=re.escape('"swarmlet swarm update --allow privileged,devices"')
    ):
        await fixture.control.create_service(request)

    await allow(fixture, "privileged", "devices")
    await fixture.control.create_service(request)


async def test_a_rollback_to_a_withdrawn_privilege_is_refused() -> None:
    fixture = make_fixture(a_cluster())
    await allow(fixture, "privileged")
    made = await fixture.control.create_service(
        pb.CreateServiceRequest(spec=a_powerful_spec(privileged=True))
    )
    plain = await fixture.control.update_service(
        pb.UpdateServiceRequest(service_id=made.service_id, version=made.index, spec=a_spec())
    )
    await allow(fixture)

    with pytest.raises(FailedPrecondition, match="does not allow services these privileges: privileged"):
        await fixture.control.update_service(
            pb.UpdateServiceRequest(service_id=made.service_id, version=plain.index, rollback="previous")
        )


async def test_a_privilege_that_does_not_exist_cannot_be_allowed() -> None:
    with pytest.raises(InvalidArgument, match="unknown privilege 'root': known are privileged, devices"):
        await allow(make_fixture(a_cluster()), "root")


async def test_rotating_a_secret_is_refused_if_its_service_has_a_withdrawn_privilege() -> None:
    secret = a_secret("key")
    fixture = make_fixture(a_cluster(), secret)
    await allow(fixture, "privileged")
    spec = a_powerful_spec(privileged=True)
    spec.task_template.container_spec.secrets.add(secret_id=secret.id, secret_name="key").file.name = "key"
    await fixture.control.create_service(pb.CreateServiceRequest(spec=spec))
    await allow(fixture)
    version = fixture.store.view.secrets.by_name("key").version.index
    request = pb.UpdateSecretRequest(secret_id=secret.id, version=version, spec=pb.SecretSpec(data=b"new"))

    with pytest.raises(FailedPrecondition, match=f"service {spec.name} uses the secret .* does not allow"):
        await fixture.control.update_secret(request)

    assert [each.id for each in fixture.store.view.secrets] == [secret.id]
