"""Docker's clients in the audit log: by the socket's user or their certificate, also for `docker exec`."""

import getpass
import json
import ssl
from contextlib import asynccontextmanager

import aiohttp
from cryptography import x509

from swarmlet.api import pb
from swarmlet.control.audit import AuthoredControl
from swarmlet.control.interface import CallOptions
from swarmlet.engineapi.server import EngineAPI
from swarmlet.engineapi.tls_listener import TlsListener
from swarmlet.runtime.docker.config import TASK_ID_LABEL
from swarmlet.transport.local_socket import bind_private
from tests.builders import NOW
from tests.mockengine import mock_engine
from tests.unit.control.audit_records import recorded, with_a_running_task
from tests.unit.engineapi.api import FakeNode
from tests.unit.engineapi.tls_clients import certificates


class RecordingNode(FakeNode):
    def control(self, options=CallOptions()):
        return AuthoredControl(self.fixture.control, options.author or pb.Author(kind="node"))


@asynccontextmanager
async def served(path, node):
    api = EngineAPI([bind_private(path)], node)
    api.start()
    try:
        async with aiohttp.ClientSession(
            "http://docker", connector=aiohttp.UnixConnector(str(path))
        ) as client:
            yield api, client
    finally:
        await api.stop()


async def create_secret(client, name, **options):
    async with client.post("/secrets/create", json={"Name": name, "Data": "eA=="}, **options) as response:
        assert response.status == 201


async def test_clients_are_identified_by_certificate_or_user_and_events_keep_dockers_format(tmp_path):
    fixture, _ = with_a_running_task()
    known = certificates(tmp_path, "known")
    subject = x509.load_pem_x509_certificate((known / "cert.pem").read_bytes()).subject
    common_name = subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[0].value
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(known / "ca.pem")
    context.load_cert_chain(known / "cert.pem", known / "key.pem")

    async with served(tmp_path / "d.sock", RecordingNode(fixture)) as (api, local):
        listener = TlsListener(known, api.connect)
        await listener.start("127.0.0.1", 0)
        async with aiohttp.ClientSession(f"https://127.0.0.1:{listener.port}") as remote:
            await create_secret(remote, "remote", ssl=context)
            await create_secret(local, "local")
        await listener.stop()
        query = {"since": "1", "until": str(int(NOW.timestamp())), "filters": '{"author": ["user"]}'}
        async with local.get("/events", params=query) as response:
            (shown,) = map(json.loads, (await response.text()).splitlines())

    user = f"user:{getpass.getuser()}"
    assert [event.attributes["author"] for event in await recorded(fixture)] == [
        f"certificate:{common_name}",
        user,
    ]
    assert set(shown) == {"Type", "Action", "Actor", "scope", "time", "timeNano"}
    assert shown["Actor"]["Attributes"] == {"name": "local", "author": user, "operation": "CreateSecret"}


async def test_docker_exec_in_a_task_is_recorded_and_works_without_a_leader_too(tmp_path):
    fixture, task = with_a_running_task()
    with mock_engine(tmp_path / "engine.sock") as engine:
        for name, labels in (("task", {TASK_ID_LABEL: task.id}), ("other", None)):
            found = {"Config": {"Labels": labels}}
            engine.answers[f"GET /containers/{name}/json"] = lambda r, found=found: r.say(200, found)
            engine.answers[f"POST /containers/{name}/exec"] = lambda r: r.say(201, {"Id": "1"})
        node = RecordingNode(fixture, runtime="docker", engine_url=engine.url)

        async with served(tmp_path / "d.sock", node) as (_, client):
            for name, leader in (("task", "one"), ("other", "one"), ("task", None)):
                fixture.consensus.elect(leader)
                async with client.post(f"/containers/{name}/exec", json={"Cmd": ["cat", "key"]}) as response:
                    assert await response.json() == {"Id": "1"}

    (event,) = await recorded(fixture)
    assert (event.action, event.attributes["program"], event.author.kind) == ("exec", "cat", "user")
