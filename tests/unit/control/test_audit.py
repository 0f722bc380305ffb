"""The audit log: which changes it records, their authors, and the secrets that it omits."""

import asyncio
from contextlib import aclosing
from datetime import timedelta

import grpc.aio
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from swarmlet.api import pb
from swarmlet.api.errors import NotFound, NotLeader, PermissionDenied
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.api.v1.control_pb2_grpc import ControlStub
from swarmlet.control.audit import AuthoredControl
from swarmlet.control.interface import OPERATIONS, CallOptions, Handling
from swarmlet.control.resources.access import PermittedControl, author_of
from swarmlet.control.serving.grpc import add_control_to_server, forwarded_author
from swarmlet.control.streams.events import EVENTS_PER_PAGE
from swarmlet.store import history as history_module
from swarmlet.store.authors import acting_as, controller
from swarmlet.store.time_slicer import TimeSlicer
from swarmlet.store.verify import violations
from swarmlet.util.task_set import cancel
from tests.builders import NOW, a_node, a_secret, a_service, a_task
from tests.unit.control.audit_records import a_fixture, as_ann, recorded, with_a_running_task
from tests.unit.control.fakes import FakeConsensus, a_spec, make_fixture
from tests.unit.control.frontend_fixtures import MEMBERS, a_forwarding_manager
from tests.unit.control.streams.event_history import history


def brief(event):
    return event.type, event.action, event.attributes["name"], event.attributes["author"]


async def create_secret(control, name):
    await control.create_secret(pb.CreateSecretRequest(spec=pb.SecretSpec(name=name, data=b"hunter2")))


async def run(control, reference, *command):
    async def requests():
        yield pb.ExecRequest(reference=reference, spec=pb.ExecSpec(command=command, env=["KEY=hunter2"]))

    return [output async for output in control.exec(requests())]


async def test_a_change_is_recorded_once_with_its_author_in_its_own_transaction():
    fixture = a_fixture()
    request = pb.CreateServiceRequest(spec=a_spec("web"), operation_id="once")

    response = await as_ann(fixture).create_service(request)
    await as_ann(fixture).create_service(request)

    (event,) = [event for event in await history(fixture) if event.type == "service"]
    assert dict(event.attributes) == {
        "name": "web",
        "author": "user:ann",
        "author.node": "manager1",
        "operation": "CreateService",
        "revision": "1",
    }
    assert (event.index, fixture.store.transactions) == (response.index, 1)


async def test_a_refused_change_is_not_recorded():
    fixture = a_fixture()

    with pytest.raises(NotFound):
        await as_ann(fixture).remove_service(pb.RemoveServiceRequest(service_id="web"))

    assert await recorded(fixture) == []


async def test_changes_without_a_docker_event_are_recorded_under_their_operations_name():
    fixture = a_fixture()
    control = as_ann(fixture)

    await control.create_access_token(
        pb.CreateAccessTokenRequest(token=pb.AccessToken(name="bob", digest=b"d" * 32))
    )
    await control.remove_access_token(pb.RemoveAccessTokenRequest(name="bob"))
    cluster = fixture.store.view.cluster()
    spec = pb.ClusterSpec(name="default", orchestration={"task_history_retention_limit": 9})
    await control.update_cluster(pb.UpdateClusterRequest(version=cluster.version.index, spec=spec))

    events = await recorded(fixture)
    assert list(map(brief, events)) == [
        ("access_token", "create", "bob", "user:ann"),
        ("access_token", "remove", "bob", "user:ann"),
        ("cluster", "update", "default", "user:ann"),
    ]
    assert events[-1].attributes["changed"] == "Orchestration"


async def test_a_command_is_recorded_before_it_runs_and_without_its_arguments():
    fixture, task = with_a_running_task()
    counts = []
    call = fixture.agents.call

    def counting(*args, **options):
        counts.append(fixture.store.view.history.record_count)
        return call(*args, **options)

    fixture.agents.call = counting

    await run(as_ann(fixture), "web", "mysql", "-phunter2")
    await run(as_ann(fixture), "web", "KEY=hunter2 mysql")
    await run(as_ann(fixture), "web")
    with pytest.raises(NotFound):
        await run(as_ann(fixture), "other", "sh")

    events = await recorded(fixture)
    assert [(e.action, e.attributes.get("program")) for e in events] == [
        ("exec", "mysql"),
        ("exec", None),
        ("attach", None),
    ]
    assert (events[0].attributes["task"], events[0].attributes["node"]) == (task.name, "worker1")
    assert counts == [1, 2, 3]
    assert b"hunter2" not in b"".join(fixture.store.snapshot())


async def test_a_command_that_cannot_be_recorded_does_not_run():
    fixture, _ = with_a_running_task()

    class Deposed:
        async def propose(self, data):
            raise NotLeader

    fixture.store.attach(Deposed())

    with pytest.raises(Exception, match="leader"):
        await run(as_ann(fixture), "web", "sh")

    assert fixture.agents.asked == []


async def test_a_call_to_all_nodes_is_recorded_once_and_a_read_not_at_all():
    nodes = [a_node("one"), a_node("two")]
    fixture = a_fixture(*nodes)
    fixture.agents.answers = {node.id: [pb.AgentAnswer()] for node in nodes}

    assert len([each async for each in as_ann(fixture).disk_usage(pb.DiskUsageRequest())]) == 2
    assert len([each async for each in as_ann(fixture).prune(pb.PruneRequest())]) == 2

    assert list(map(brief, await recorded(fixture))) == [("cluster", "prune", "default", "user:ann")]


async def test_no_audit_record_contains_secret_data():
    fixture = a_fixture(secret := a_secret("key"))
    version = fixture.store.view.secrets.get(secret.id).version.index

    await create_secret(as_ann(fixture), "other")
    await as_ann(fixture).update_secret(
        pb.UpdateSecretRequest(secret_id="key", version=version, spec=pb.SecretSpec(data=b"hunter2"))
    )

    events = await recorded(fixture)
    assert {event.attributes["operation"] for event in events} == {"CreateSecret", "UpdateSecret"}
    assert all(b"hunter2" not in event.SerializeToString() for event in events)


async def test_a_controller_is_recorded_as_author_and_task_statuses_are_not_recorded():
    fixture, task = with_a_running_task()

    def change(transaction):
        with transaction.edit(transaction.get(pb.Task, task.id)) as failed:
            failed.status.state = pb.TASK_STATE_FAILED
        with (
            acting_as(controller("autoscaler")),
            transaction.edit(transaction.get(pb.Service, task.service_id)) as service,
        ):
            service.spec.mode.replicated.replicas = 4

    await fixture.store.batch([change])

    assert list(map(brief, await recorded(fixture))) == [
        ("service", "update", "web", "controller:autoscaler")
    ]
    assert [event.action for event in await history(fixture)][-2:] == ["update", "die"]


async def test_concurrent_batches_are_each_attributed_to_their_own_controller():
    fixture = a_fixture()
    fixture.store.time_slicer = TimeSlicer()

    async def write(name):
        with acting_as(controller(name)):
            await fixture.store.batch([lambda transaction: transaction.create(a_secret(name))])

    await asyncio.gather(write("one"), write("two"))

    assert [(e.attributes["name"], e.author.name) for e in await recorded(fixture)] == [
        ("one", "one"),
        ("two", "two"),
    ]


async def test_the_flags_of_a_request_are_recorded_as_options():
    fixture = a_fixture(a_service("web"))
    version = fixture.store.applied_index

    await as_ann(fixture).update_service(
        pb.UpdateServiceRequest(service_id="web", version=version, rebalance=True)
    )

    (event,) = await recorded(fixture)
    assert (*brief(event), event.attributes["options"]) == (
        "service",
        "update",
        "web",
        "user:ann",
        "rebalance",
    )


async def test_hooks_are_recorded_with_their_service_and_without_their_secret():
    service = a_service("web", follow_image_ns=60 * 10**9)
    service.spec.task_template.container_spec.image = "web:1"
    fixture = a_fixture(service)

    hook = await as_ann(fixture).create_webhook(pb.CreateWebhookRequest(service_id="web", digest=b"d" * 32))
    await as_ann(fixture).remove_webhook(pb.RemoveWebhookRequest(id=hook.id))

    events = await recorded(fixture)
    assert [(e.type, e.action, e.attributes["service"]) for e in events] == [
        ("webhook", "create", "web"),
        ("webhook", "remove", "web"),
    ]
    assert all(b"d" * 32 not in event.SerializeToString() for event in events)


async def test_events_are_filtered_by_author_but_never_by_a_label_named_author():
    service = a_service("web")
    service.spec.task_template.container_spec.labels["author"] = "user:ann"
    fixture = a_fixture(service, a_task(service, state=pb.TASK_STATE_FAILED))
    await create_secret(as_ann(fixture), "hers")
    await create_secret(AuthoredControl(fixture.control, pb.Author(kind="token", name="bob")), "his")

    for text, names in {"ann": ["hers"], "user:ann": ["hers"], "token": ["his"], "an": [], "": []}.items():
        events = await history(fixture, filters=[pb.Filter(key="author", values=[text])])
        assert [event.attributes["name"] for event in events] == names


async def test_the_log_is_bounded_and_controller_records_cannot_evict_client_records(monkeypatch):
    monkeypatch.setattr(history_module, "CLIENT_RECORDS_MAX", 3)
    monkeypatch.setattr(history_module, "OWN_RECORDS_MAX", 2)
    fixture = a_fixture()

    for number in range(5):
        await create_secret(as_ann(fixture), f"client{number}")
    for number in range(5):
        await create_secret(fixture.control, f"own{number}")

    names = [event.attributes["name"] for event in await recorded(fixture)]
    assert names == ["client2", "client3", "client4", "own3", "own4"]


async def test_the_log_is_in_snapshots_and_is_read_in_pages():
    fixture, other = a_fixture(), make_fixture()
    for number in range(EVENTS_PER_PAGE + 1):
        await create_secret(as_ann(fixture) if number % 2 else fixture.control, f"key{number}")
    await as_ann(fixture).create_service(pb.CreateServiceRequest(spec=a_spec("web")))
    state = b"".join(fixture.store.snapshot())

    other.store.restore(fixture.store.applied_index, state)

    assert await history(other) == await recorded(fixture)
    assert [e.attributes["name"] for e in await history(other, recorded_max=2)][-1] == "web"
    assert len(await history(other, recorded_max=2)) == 2
    assert b"".join(other.store.snapshot()) == state
    assert list(violations(other.store.view, other.store.applied_index)) == []


async def test_an_audit_reader_is_woken_by_a_record_that_changes_no_object():
    fixture, _ = with_a_running_task()
    request = pb.EventsRequest(after_index=fixture.store.applied_index)
    request.until.FromDatetime(NOW + timedelta(hours=1))

    async with aclosing(fixture.control.events(request)) as responses:
        waiting = asyncio.ensure_future(anext(responses))
        await asyncio.sleep(0)
        await run(as_ann(fixture), "web", "sh")

        assert [event.action for event in (await asyncio.wait_for(waiting, 30)).events] == ["exec"]


async def test_a_forwarded_write_and_command_keep_their_author():
    node, service = a_node("worker1"), a_service("web")
    task = a_task(service, node_id=node.id, state=pb.TASK_STATE_RUNNING)
    leader = a_fixture(node, service, task, consensus=FakeConsensus("two", MEMBERS))
    leader.agents.answers[node.id] = [pb.AgentAnswer()]
    manager = a_forwarding_manager(a_node("manager1", id="one"))
    server = grpc.aio.server()
    add_control_to_server(lambda o: AuthoredControl(leader.control, o.author), server, forwarded_author)
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()

    async with grpc.aio.insecure_channel(address) as channel:
        manager.others["two"] = ControlStub(channel)
        control = manager.forwarder.with_options(CallOptions(author=pb.Author(kind="token", name="zoë")))
        await create_secret(control, "key")
        await run(control, "web", "sh")
        await create_secret(manager.forwarder, "other")
    await server.stop(None)

    assert [(e.action, e.author.kind, e.author.name, e.author.node) for e in await recorded(leader)] == [
        ("create", "token", "zoë", "manager1"),
        ("exec", "token", "zoë", "manager1"),
        ("create", "node", "manager1", ""),
    ]


async def test_the_author_kind_distinguishes_token_logins_from_link_logins():
    fixture, access = a_fixture(), pb.AccessToken(name="bob", digest=b"d" * 32)
    await fixture.control.create_access_token(pb.CreateAccessTokenRequest(token=access))

    stored = await fixture.control.get_access_token(pb.GetAccessTokenRequest(digest=access.digest))

    assert author_of(stored.token) == pb.Author(kind="token", name="bob")
    assert author_of(pb.AccessToken(name="bob")) == pb.Author(kind="link", name="bob")


async def test_certificates_are_recorded_without_their_keys():
    fixture = a_fixture()
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "shop.test")])
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, NOW - timedelta(1), NOW + timedelta(90))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("shop.test")]), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem = certificate.public_bytes(Encoding.PEM) + key.private_bytes(
        Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()
    )

    await as_ann(fixture).add_certificate(pb.AddCertificateRequest(pem=pem))
    await as_ann(fixture).remove_certificate(pb.RemoveCertificateRequest(name="shop.test"))

    events = await recorded(fixture)
    assert [(e.type, e.attributes["name"], e.attributes["operation"]) for e in events] == [
        ("certificate", "shop.test", "AddCertificate"),
        ("certificate", "shop.test", "RemoveCertificate"),
    ]
    assert all(b"BEGIN" not in event.SerializeToString() for event in events)


def test_every_audited_operation_is_denied_to_viewers():
    viewer = PermittedControl(a_fixture().control, pb.AccessToken(name="bob"))
    changes = [operation for operation in OPERATIONS if operation.is_change]

    assert {"prune", "remove_volume", "move_volume", "exec"} < {operation.name for operation in changes}
    assert all(o.is_change for o in OPERATIONS if o.handling in (Handling.WRITE, Handling.DUPLEX))
    for operation in changes:
        with pytest.raises(PermissionDenied):
            operation.of(viewer)


@pytest.mark.parametrize("name", ["get_cluster", "get_unlock_key", "list_access_tokens", "get_access_token"])
def test_a_viewer_cannot_call_operations_that_return_tokens(name):
    control = a_fixture().control
    viewer = PermittedControl(control, pb.AccessToken(name="bob"))
    operations = {operation.name: operation for operation in OPERATIONS}

    assert operations[name].of(control) and operations["list_services"].of(viewer)
    with pytest.raises(PermissionDenied):
        operations[name].of(viewer)


@pytest.mark.parametrize(
    ("request_", "name"),
    [({"reference": "web.1"}, "web"), ({"reference": "new", "service_spec": a_spec("new")}, "new")],
)
async def test_a_one_off_task_is_recorded_with_its_program_but_no_arguments(request_, name):
    node, service = a_node("worker1"), a_service("web")
    fixture = a_fixture(node, service, a_task(service, node_id=node.id), level=FEATURE_LEVEL)

    async def requests():
        yield pb.RunTaskRequest(spec={"command": ["psql", "hunter2"]}, **request_)

    call = asyncio.create_task(anext(as_ann(fixture).run_task(requests())))
    await asyncio.wait_for(
        fixture.store.until(lambda: any(task.one_off for task in fixture.store.view.tasks)), 10
    )
    await cancel(call)

    (event,) = await recorded(fixture)
    assert brief(event) == ("service", "run", name, "user:ann")
    assert b"psql" in event.SerializeToString() and b"hunter2" not in event.SerializeToString()
