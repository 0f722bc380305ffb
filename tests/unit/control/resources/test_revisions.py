"""The history of a service: what makes a revision, and going back to one."""

import asyncio
from copy import deepcopy

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, NotFound
from swarmlet.control.changes.revision_changes import history_of
from tests.builders import a_config, a_network, a_secret, a_service
from tests.unit.control.audit_records import a_fixture, as_ann
from tests.unit.control.fakes import a_spec, created, drop_one, scaled, updated, with_image


async def entries(fixture, name="web"):
    return list(history_of(await fixture.control.list_revisions(pb.ListRevisionsRequest(reference=name))))


async def summaries(fixture):
    return {entry.revision.number: entry.summary for entry in await entries(fixture)}


async def go_back(fixture, service, number):
    return await updated(fixture, service, pb.ServiceSpec(), rollback="revision", revision=number)


def with_login(spec, login):
    spec.task_template.container_spec.pull_auth = login
    return spec


def login_of(fixture, service):
    return fixture.store.view.services.get(service.id).spec.task_template.container_spec.pull_auth


async def test_spec_changes_create_revisions_but_scaling_and_new_credentials_do_not():
    fixture = a_fixture(a_network("front"))
    service = await created(fixture, a_spec())
    service = await updated(fixture, service, scaled(service, 5))
    spec = with_image(service, "nginx:2")
    spec.task_template.container_spec.env.append("PASSWORD=hunter2")
    spec.task_template.networks.add(target="front")
    service = await updated(fixture, service, spec)
    spec.task_template.container_spec.pull_auth = b"login"
    service = await updated(fixture, service, spec)
    spec.task_template.force_update += 1
    spec.update_config.parallelism = 3
    await updated(fixture, service, spec)

    assert await summaries(fixture) == {
        1: "created",
        2: "image nginx:1 -> nginx:2, env PASSWORD added, network front added",
        3: "restart, update config",
    }
    assert all(b"login" not in entry.revision.SerializeToString() for entry in await entries(fixture))


async def test_scaling_a_job_makes_no_revision():
    fixture = a_fixture()
    job = await created(fixture, a_spec(mode={"replicated_job": {"total_completions": 2}}))
    spec = deepcopy(job.spec)
    spec.mode.replicated_job.total_completions = 7

    await updated(fixture, job, spec)

    assert await summaries(fixture) == {1: "created"}


async def test_the_last_ten_revisions_are_kept_with_their_summaries():
    fixture = a_fixture()
    service = await created(fixture, a_spec())
    for tag in range(2, 15):
        service = await updated(fixture, service, with_image(service, f"nginx:{tag}"))

    assert await summaries(fixture) == {n: f"image nginx:{n - 1} -> nginx:{n}" for n in range(5, 15)}
    with pytest.raises(NotFound, match="has no revision 4: its history has 5 to 14"):
        await go_back(fixture, service, 4)


async def test_a_rollback_to_a_revision_keeps_the_replicas_and_makes_a_revision():
    fixture = a_fixture()
    service = await created(fixture, a_spec())
    for tag in (2, 3):
        service = await updated(fixture, service, with_image(service, f"nginx:{tag}"))
    service = await updated(fixture, service, scaled(service, 6))

    service = await go_back(fixture, service, 1)

    assert service.spec.task_template.container_spec.image == "nginx:1"
    assert service.spec.mode.replicated.replicas == 6
    assert service.update_status.state == pb.UPDATE_STATE_ROLLBACK_STARTED
    assert (await summaries(fixture))[4] == "rollback to 1: image nginx:3 -> nginx:1"
    assert await go_back(fixture, service, 4) == service


@pytest.mark.parametrize("rollback", ["previous", "revision"])
@pytest.mark.parametrize(("image", "expected"), [("one.test/web:2", b"new"), ("two.test/web:2", b"old")])
async def test_a_rollback_uses_the_newest_credentials_for_the_registry(image, expected, rollback):
    fixture = a_fixture()
    service = await created(fixture, with_login(a_spec(image="one.test/web:1"), b"old"))
    service = await updated(fixture, service, with_login(with_image(service, image), b"new"))

    await updated(fixture, service, pb.ServiceSpec(), rollback=rollback, revision=1)

    assert login_of(fixture, service) == expected


@pytest.mark.parametrize(
    ("first", "second", "login"),
    [
        ("one.test/web", "two.test/web", b""),
        ("one.test/web", "nginx", b""),
        ("one.test/web", "one.test:5000/web", b""),
        ("one.test/web", "One.test:443/web", b"login"),
        ("acme/web", "registry-1.docker.io/acme/web", b"login"),
    ],
)
async def test_an_update_keeps_the_login_only_for_the_same_registry_and_warns_otherwise(first, second, login):
    fixture = a_fixture()
    service = await created(fixture, with_login(a_spec(image=first), b"login"))

    response = await fixture.control.update_service(
        pb.UpdateServiceRequest(service_id="web", version=service.version.index, spec=a_spec(image=second))
    )

    assert login_of(fixture, service) == login
    assert any("--with-registry-auth" in warning for warning in response.warnings) == (not login)


async def test_an_update_back_to_a_former_registry_reuses_that_registrys_login():
    fixture = a_fixture()
    service = await created(fixture, with_login(a_spec(image="one.test/web:1"), b"one"))
    service = await updated(fixture, service, with_login(a_spec(image="two.test/web:2"), b"two"))
    service = await updated(fixture, service, a_spec(image="two.test/web:3"))

    await updated(fixture, service, a_spec(image="one.test/web:1"))

    assert login_of(fixture, service) == b"one"


@pytest.mark.parametrize("gone", [a_secret("key"), a_config("conf"), a_network("front")], ids=type)
async def test_a_rollback_to_a_revision_that_needs_a_removed_object_is_refused(gone):
    fixture = a_fixture(gone)
    spec = a_spec()
    container, file = spec.task_template.container_spec, {"name": "file", "uid": "0", "gid": "0"}
    if isinstance(gone, pb.Secret):
        container.secrets.add(secret_id=gone.id, secret_name="key", file=file)
    elif isinstance(gone, pb.Config):
        container.configs.add(config_id=gone.id, config_name="conf", file=file)
    else:
        spec.task_template.networks.add(target="front")
    service = await created(fixture, spec)
    await updated(fixture, service, a_spec())
    await drop_one(fixture, type(gone), gone.id)
    reason = f"{type(gone).__name__.lower()} {gone.spec.name} was removed"

    with pytest.raises(FailedPrecondition, match=f"cannot go back to revision 1: {reason}"):
        await go_back(fixture, service, 1)
    assert [entry.revision.obstacle for entry in await entries(fixture)] == [reason, ""]


async def test_rotating_a_secret_makes_a_revision_of_its_services():
    fixture = a_fixture(secret := a_secret("key"))
    spec = a_spec()
    file = {"name": "key", "uid": "0", "gid": "0"}
    spec.task_template.container_spec.secrets.add(secret_id=secret.id, secret_name="key", file=file)
    service = await created(fixture, spec)
    version = fixture.store.view.secrets.get(secret.id).version.index

    await as_ann(fixture).update_secret(
        pb.UpdateSecretRequest(secret_id="key", version=version, spec=pb.SecretSpec(data=b"new"))
    )

    newest = (await entries(fixture))[-1]
    assert (newest.summary, newest.author) == ("secret key", "user:ann")
    await drop_one(fixture, pb.Secret, secret.id)
    with pytest.raises(FailedPrecondition, match="secret key has other data now"):
        await go_back(fixture, service, 1)


async def test_a_service_that_predates_the_history_has_two_revisions_that_survive_scaling():
    old = a_service("web")
    old.previous_spec.CopyFrom(with_image(old, "nginx:0"))
    old.spec.CopyFrom(with_image(old, "nginx:1"))
    fixture = a_fixture(old)
    expected = {1: "from before the history began", 2: "image nginx:0 -> nginx:1"}
    assert await summaries(fixture) == expected

    def scale(transaction):
        with transaction.edit(transaction.get(pb.Service, old.id)) as service:
            service.previous_spec.CopyFrom(service.spec)
            service.spec.mode.replicated.replicas = 3

    await fixture.store.update(scale)

    assert await summaries(fixture) == expected
    await go_back(fixture, old, 1)
    assert [entry.author for entry in await entries(fixture)] == ["", "", "controller:swarm"]


async def test_revisions_are_deleted_with_their_service():
    fixture = a_fixture()
    services = await asyncio.gather(*(created(fixture, a_spec(name)) for name in ("web", "api")))

    await fixture.control.remove_service(pb.RemoveServiceRequest(service_id="web"))

    assert fixture.store.view.history.service_ids() == [services[1].id]
