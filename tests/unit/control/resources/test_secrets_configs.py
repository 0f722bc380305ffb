"""Creating, reading, rotating and removing configs and secrets through the control API."""

from typing import Any

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import AlreadyExists, Conflict, InvalidArgument, NotFound
from swarmlet.api.ids import ID_LENGTH
from tests.builders import a_config, a_job, a_secret, a_service, a_task
from tests.unit.control.fakes import ControlFixture, make_fixture, updated, with_image

KINDS = ("config", "secret")
BYTES_END = {"config": 1000 * 1024, "secret": 500 * 1024}


async def send_request(fixture: ControlFixture, verb: str, kind: str, **fields: Any) -> Any:
    request = getattr(pb, f"{verb.capitalize()}{kind.capitalize()}Request")(**fields)
    return await getattr(fixture.control, f"{verb}_{kind}")(request)


def spec(kind: str, name: str = "site.conf", data: bytes = b"text", **fields: Any) -> Any:
    return getattr(pb, f"{kind.capitalize()}Spec")(name=name, data=data, **fields)


def stored(fixture: ControlFixture, kind: str) -> list[Any]:
    return list(getattr(fixture.store.view, f"{kind}s"))


@pytest.mark.parametrize("kind", KINDS)
async def test_a_created_object_is_stored_with_its_data_and_labels(kind: str) -> None:
    fixture = make_fixture()

    response = await send_request(fixture, "create", kind, spec=spec(kind, labels={"tier": "front"}))

    (found,) = stored(fixture, kind)
    assert found.id == getattr(response, f"{kind}_id")
    assert len(found.id) == ID_LENGTH
    assert found.spec == spec(kind, labels={"tier": "front"})
    assert found.version.index == response.index


@pytest.mark.parametrize("kind", KINDS)
async def test_a_retried_create_request_creates_one_object_and_gets_the_same_response(kind: str) -> None:
    fixture = make_fixture()

    first = await send_request(fixture, "create", kind, operation_id="once", spec=spec(kind))
    second = await send_request(fixture, "create", kind, operation_id="once", spec=spec(kind))

    assert second == first
    assert len(stored(fixture, kind)) == 1


@pytest.mark.parametrize("kind", KINDS)
async def test_a_duplicate_name_is_refused(kind: str) -> None:
    fixture = make_fixture()
    await send_request(fixture, "create", kind, spec=spec(kind))

    with pytest.raises(AlreadyExists, match=f"^{kind} site.conf already exists$"):
        await send_request(fixture, "create", kind, spec=spec(kind, data=b"other"))

    assert [found.spec.data for found in stored(fixture, kind)] == [b"text"]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("name", ["a", "a.b", "A_b-c.9", "x" * 64, "0"])
async def test_names_that_docker_allows_are_accepted(kind: str, name: str) -> None:
    fixture = make_fixture()

    await send_request(fixture, "create", kind, spec=spec(kind, name))

    assert [found.spec.name for found in stored(fixture, kind)] == [name]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("name", ["-a", "a-", ".a", "a.", "a b", "a/b", "é", "x" * 65, "a\n"])
async def test_invalid_names_are_refused(kind: str, name: str) -> None:
    fixture = make_fixture()

    with pytest.raises(InvalidArgument, match="invalid name, only 64"):
        await send_request(fixture, "create", kind, spec=spec(kind, name))

    assert not stored(fixture, kind)


@pytest.mark.parametrize("kind", KINDS)
async def test_a_name_must_be_given(kind: str) -> None:
    with pytest.raises(InvalidArgument, match="name must be provided"):
        await send_request(make_fixture(), "create", kind, spec=spec(kind, ""))


@pytest.mark.parametrize("kind", KINDS)
async def test_data_of_the_maximum_size_is_accepted(kind: str) -> None:
    fixture = make_fixture()

    await send_request(fixture, "create", kind, spec=spec(kind, data=bytes(BYTES_END[kind] - 1)))

    assert len(stored(fixture, kind)) == 1


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("size", [0, None])
async def test_empty_data_and_oversized_data_are_refused(kind: str, size: int | None) -> None:
    data = bytes(BYTES_END[kind] if size is None else size)

    with pytest.raises(
        InvalidArgument, match=f"{kind} data must be larger than 0 and less than {BYTES_END[kind]} bytes"
    ):
        await send_request(make_fixture(), "create", kind, spec=spec(kind, data=data))


async def test_a_secret_with_an_external_driver_is_refused() -> None:
    with pytest.raises(InvalidArgument, match="secrets have no drivers"):
        await send_request(
            make_fixture(), "create", "secret", spec=spec("secret", driver=pb.Driver(name="vault"))
        )


async def test_no_response_holds_the_data_of_a_secret() -> None:
    secret = a_secret("key", b"hidden")
    fixture = make_fixture(secret)

    got = await send_request(fixture, "get", "secret", reference="key")
    listed = await fixture.control.list_secrets(pb.ListSecretsRequest())

    assert got.secret.id == listed.secrets[0].id == secret.id
    assert b"hidden" not in got.SerializeToString() + listed.SerializeToString()
    assert [found.spec.data for found in stored(fixture, "secret")] == [b"hidden"]


@pytest.mark.parametrize(("data", "is_same"), [(b"hidden", True), (b"hidde", False), (b"", False)])
async def test_get_secret_reports_whether_supplied_data_equals_the_stored_data(
    data: bytes, is_same: bool
) -> None:
    fixture = make_fixture(a_secret("key", b"hidden"))

    assert (await send_request(fixture, "get", "secret", reference="key", data=data)).has_same_data is is_same


async def test_a_config_is_read_with_its_data_and_listed_without() -> None:
    fixture = make_fixture(a_config("conf", b"text"))

    got = await send_request(fixture, "get", "config", reference="conf")
    listed = await fixture.control.list_configs(pb.ListConfigsRequest())

    assert got.config.spec.data == b"text"
    assert [config.spec.data for config in listed.configs] == [b""]
    assert [found.spec.data for found in stored(fixture, "config")] == [b"text"]


async def test_lists_are_filtered_by_id_name_and_label() -> None:
    fixture = make_fixture(a_config("front", labels={"a": "1"}), a_config("back", labels={"a": "2"}))

    async def names(key: str, value: str) -> list[str]:
        filters = [pb.Filter(key=key, values=[value])]
        listed = await fixture.control.list_configs(pb.ListConfigsRequest(filters=filters))
        return [config.spec.name for config in listed.configs]

    assert await names("name", "fr") == ["front"]
    assert await names("label", "a=2") == ["back"]
    assert await names("id", stored(fixture, "config")[0].id) == ["front"]
    with pytest.raises(InvalidArgument, match="invalid filter 'data'"):
        await names("data", "x")


@pytest.mark.parametrize("kind", KINDS)
async def test_a_removed_object_is_deleted_and_a_second_removal_is_not_found(kind: str) -> None:
    fixture = make_fixture()
    await send_request(fixture, "create", kind, spec=spec(kind))

    await send_request(fixture, "remove", kind, **{f"{kind}_id": "site.conf"})

    assert not stored(fixture, kind)
    with pytest.raises(NotFound, match=f"{kind} site.conf not found"):
        await send_request(fixture, "remove", kind, **{f"{kind}_id": "site.conf"})


@pytest.mark.parametrize("kind", KINDS)
async def test_an_object_in_use_by_services_cannot_be_removed(kind: str) -> None:
    held = a_config("held") if kind == "config" else a_secret("held")
    services = [a_service(name) for name in ("web", "api")]
    for service in services:
        container = service.spec.task_template.container_spec
        if kind == "config":
            container.configs.add(config_id=held.id, config_name="held")
        else:
            container.secrets.add(secret_id=held.id, secret_name="held")
    fixture = make_fixture(held, *services)

    with pytest.raises(InvalidArgument, match=f"{kind} 'held' is in use by the following services: api, web"):
        await send_request(fixture, "remove", kind, **{f"{kind}_id": held.id})

    assert len(stored(fixture, kind)) == 1


def using(kind: str, name: str, *objects: Any) -> pb.Service:
    """A service that uses configs or secrets."""
    service = a_service(name)
    container = service.spec.task_template.container_spec
    for held in objects:
        file = pb.FileTarget(name=held.spec.name)
        if kind == "config":
            container.configs.add(config_id=held.id, config_name=held.spec.name, file=file)
        else:
            container.secrets.add(secret_id=held.id, secret_name=held.spec.name, file=file)
    return service


def used_by(fixture: ControlFixture, kind: str, name: str) -> list[bytes]:
    """The data that the service would be given now."""
    service = fixture.store.view.services.by_name(name)
    assert service is not None
    references = getattr(service.spec.task_template.container_spec, f"{kind}s")
    table = fixture.store.view.table_of_kind(kind)
    objects: list[Any] = [table.get(getattr(reference, f"{kind}_id")) for reference in references]
    return [found.spec.data for found in objects]


async def update(fixture: ControlFixture, kind: str, name: str = "held", **fields: Any) -> Any:
    """Gives the object of that name another spec, as one who has just read it."""
    current = fixture.store.view.table_of_kind(kind).by_name(name)
    assert current is not None
    requested = {f"{kind}_id": current.id, "version": current.version.index}
    return await send_request(fixture, "update", kind, spec=spec(kind, name, **fields), **requested)


def held_of(kind: str, **fields: Any) -> Any:
    return a_config("held", b"old", **fields) if kind == "config" else a_secret("held", b"old", **fields)


@pytest.mark.parametrize("kind", KINDS)
async def test_new_data_creates_a_new_version_and_updates_all_services_that_use_it(kind: str) -> None:
    held, beside = held_of(kind, labels={"a": "1"}), a_config("beside")
    fixture = make_fixture(
        held, beside, using(kind, "web", held), using(kind, "api", held), a_service("other")
    )
    revision = {s.spec.name: s.spec_version.index for s in fixture.store.view.services}

    response = await update(fixture, kind, data=b"new", labels={"a": "2"})

    shown = getattr(response, kind)
    assert shown.id != held.id
    assert dict(shown.spec.labels) == {"a": "2"}
    assert used_by(fixture, kind, "web") == used_by(fixture, kind, "api") == [b"new"]
    changed = [s for s in fixture.store.view.services if s.spec_version.index > revision[s.spec.name]]
    assert sorted(s.spec.name for s in changed) == ["api", "web"]
    assert sorted(response.service_ids) == sorted(s.id for s in changed)
    assert {s.version.index for s in changed} == {response.index}


async def test_a_job_gets_a_rotated_secret_without_running_again() -> None:
    held = held_of("secret")
    job = a_job("job")
    job.spec.MergeFrom(pb.ServiceSpec(task_template=using("secret", "web", held).spec.task_template))
    fixture = make_fixture(held, job)

    await update(fixture, "secret", data=b"new")

    assert used_by(fixture, "secret", "job") == [b"new"]
    stored_job = fixture.store.view.services.by_name("job")
    assert stored_job is not None
    assert stored_job.job_status == job.job_status


@pytest.mark.parametrize("kind", KINDS)
async def test_a_rollback_restores_the_old_data_and_the_next_update_applies_the_new_data_again(
    kind: str,
) -> None:
    held = held_of(kind)
    fixture = make_fixture(held, using(kind, "web", held))
    await update(fixture, kind, data=b"new")

    web = fixture.store.view.services.by_name("web")
    assert web is not None
    await fixture.control.update_service(
        pb.UpdateServiceRequest(service_id=web.id, version=web.version.index, rollback="previous")
    )
    assert used_by(fixture, kind, "web") == [b"old"]

    await update(fixture, kind, data=b"newer")
    assert used_by(fixture, kind, "web") == [b"newer"]


@pytest.mark.parametrize("kind", KINDS)
async def test_one_rollback_reverts_new_data_and_the_image_update_right_after_it(kind: str) -> None:
    """`stack deploy` changes both, and the old image may not understand the new data."""
    held = held_of(kind)
    web = using(kind, "web", held)
    fixture = make_fixture(held, web, a_task(web))
    await update(fixture, kind, data=b"new")
    web = await updated(fixture, web, with_image(fixture.store.view.services.get(web.id) or web, "web:2"))

    back = await updated(fixture, web, pb.ServiceSpec(), rollback="previous")

    assert used_by(fixture, kind, "web") == [b"old"]
    assert back.spec.task_template.container_spec.image != "web:2"


@pytest.mark.parametrize("kind", KINDS)
async def test_earlier_versions_are_not_listed_and_are_found_only_by_id(kind: str) -> None:
    held = held_of(kind)
    fixture = make_fixture(held, using(kind, "web", held))

    latest = getattr(await update(fixture, kind, data=b"new"), kind)

    listed = await getattr(fixture.control, f"list_{kind}s")(
        getattr(pb, f"List{kind.capitalize()}sRequest")()
    )
    assert [found.id for found in getattr(listed, f"{kind}s")] == [latest.id]
    assert getattr(await send_request(fixture, "get", kind, reference="held"), kind).id == latest.id
    assert getattr(await send_request(fixture, "get", kind, reference=held.id), kind).spec.name == "held"


@pytest.mark.parametrize("kind", KINDS)
async def test_updating_labels_keeps_the_object_id_and_changes_no_service(kind: str) -> None:
    held = held_of(kind, labels={"a": "1", "b": "2"})
    fixture = make_fixture(held, using(kind, "web", held))
    before = fixture.store.view.services.by_name("web")

    response = await update(fixture, kind, data=b"", labels={"a": "2"})

    (found,) = stored(fixture, kind)
    assert (found.id, dict(found.spec.labels), found.spec.data) == (held.id, {"a": "2"}, b"old")
    assert getattr(response, kind).id == held.id
    assert fixture.store.view.services.by_name("web") == before


@pytest.mark.parametrize("kind", KINDS)
async def test_an_update_with_unchanged_data_changes_nothing(kind: str) -> None:
    held = held_of(kind)
    fixture = make_fixture(held, using(kind, "web", held))
    index = fixture.store.applied_index

    response = await update(fixture, kind, data=b"old")

    assert fixture.store.applied_index == index
    assert [getattr(response, kind).id] == [found.id for found in stored(fixture, kind)]


@pytest.mark.parametrize("kind", KINDS)
async def test_a_retried_update_creates_one_version(kind: str) -> None:
    held = held_of(kind)
    fixture = make_fixture(held)
    version = stored(fixture, kind)[0].version.index
    requested = {f"{kind}_id": held.id, "version": version, "spec": spec(kind, "held", b"new")}

    first = await send_request(fixture, "update", kind, operation_id="once", **requested)
    second = await send_request(fixture, "update", kind, operation_id="once", **requested)

    assert second == first
    assert sorted(found.spec.data for found in stored(fixture, kind)) == [b"new", b"old"]


@pytest.mark.parametrize("kind", KINDS)
async def test_an_update_from_an_outdated_version_is_refused(kind: str) -> None:
    held = held_of(kind)
    fixture = make_fixture(held)
    version = stored(fixture, kind)[0].version.index
    await update(fixture, kind, data=b"new")

    for reference in ("held", held.id):
        with pytest.raises(Conflict, match="update out of sequence"):
            await send_request(
                fixture,
                "update",
                kind,
                **{f"{kind}_id": reference},
                version=version,
                spec=spec(kind, "held", b"x"),
            )


@pytest.mark.parametrize("kind", KINDS)
async def test_an_update_accepts_data_up_to_the_size_limit(kind: str) -> None:
    held = held_of(kind)
    held.spec.data = bytes(BYTES_END[kind] - 1)
    fixture = make_fixture(held, using(kind, "web", held))

    await update(fixture, kind, data=b"x" * (BYTES_END[kind] - 1))

    assert used_by(fixture, kind, "web") == [b"x" * (BYTES_END[kind] - 1)]
    with pytest.raises(InvalidArgument, match=f"less than {BYTES_END[kind]} bytes"):
        await update(fixture, kind, data=bytes(BYTES_END[kind]))


@pytest.mark.parametrize("kind", KINDS)
async def test_a_removal_deletes_all_versions_and_is_refused_while_any_is_in_use(kind: str) -> None:
    held = held_of(kind)
    fixture = make_fixture(held, using(kind, "web", held))
    await update(fixture, kind, data=b"new")
    web = fixture.store.view.services.by_name("web")
    assert web is not None
    rolled_back = pb.UpdateServiceRequest(service_id=web.id, version=web.version.index, rollback="previous")
    await fixture.control.update_service(rolled_back)

    with pytest.raises(InvalidArgument, match=f"{kind} 'held' is in use by the following service: web"):
        await send_request(fixture, "remove", kind, **{f"{kind}_id": "held"})
    await fixture.control.remove_service(pb.RemoveServiceRequest(service_id="web"))
    await send_request(fixture, "remove", kind, **{f"{kind}_id": "held"})

    assert not stored(fixture, kind)


@pytest.mark.parametrize("kind", KINDS)
async def test_a_template_driver_that_no_node_has_is_refused(kind: str) -> None:
    fixture = make_fixture(held_of(kind))
    other = pb.Driver(name="jinja")

    with pytest.raises(InvalidArgument, match="unrecognized template type 'jinja': use golang"):
        await send_request(fixture, "create", kind, spec=spec(kind, templating=other))
    with pytest.raises(InvalidArgument, match="unrecognized template type 'jinja': use golang"):
        await update(fixture, kind, templating=other)


@pytest.mark.parametrize("kind", KINDS)
async def test_a_secret_or_config_cannot_be_renamed(kind: str) -> None:
    held = held_of(kind)
    fixture = make_fixture(held)
    version = stored(fixture, kind)[0].version.index

    with pytest.raises(InvalidArgument, match="held cannot be renamed"):
        await send_request(
            fixture, "update", kind, **{f"{kind}_id": held.id}, version=version, spec=spec(kind, "another")
        )
