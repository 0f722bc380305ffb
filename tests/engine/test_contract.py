"""What the runtime relies on in the engine's API. Each test runs on the fake engine and on real ones."""

import asyncio
import tempfile
import threading
import uuid
from contextlib import asynccontextmanager, contextmanager, nullcontext
from pathlib import Path

import pytest
from docker import APIClient

from swarmlet.runtime.docker.api.client import raise_for_message
from swarmlet.runtime.docker.api.connection import EngineRefused
from swarmlet.runtime.docker.api.engine import Engine
from tests import debians
from tests.engine.engine import FREE_SUBNET, IMAGE, EngineMissing, make_image, start_engine
from tests.engine.held_registry import held_registry
from tests.fake_engine.layers import Layer
from tests.fake_engine.transport import URL, fake_transport
from tests.mockengine import mock_engine

PLUGINS = Path("/run/docker/plugins")
REAL, NEWEST = (pytest.param(name, marks=pytest.mark.engine) for name in ("real", "newest"))


class Subject(Engine):
    """An engine's client that records the events of its own containers."""

    def __init__(self, url):
        self.name = f"contract-{uuid.uuid4().hex[:8]}"
        self.labels = {"test": self.name}
        self._received = asyncio.Queue()
        super().__init__(url, labels=self.labels, event=self._received.put_nowait)

    async def create(self, host=None, **config):
        """Creates a container whose program ends only by SIGKILL."""
        config |= {"Image": IMAGE, "Cmd": ["sleep", "600"], "Labels": self.labels | {"stop_seconds": "600"}}
        config["HostConfig"] = {"NetworkMode": "none"} | (host or {})
        return (await self.call(APIClient.create_container_from_config, config, self.name))["Id"]

    async def run(self, **options):
        container = await self.create(**options)
        await self.call(APIClient.start, container)
        return container

    async def state(self, container):
        state = (await self.inspect(container))["State"]
        assert state["Running"] == bool(state["Pid"]) == (state["Status"] == "running")
        return state["Status"], state["ExitCode"]

    async def events_until(self, last):
        """Returns the next events, each with its signal or exit code."""
        events = []
        while last not in events:
            event = await self._received.get()
            attributes = event["Actor"]["Attributes"]
            events.append(
                f"{event['Action']} {attributes.get('signal', attributes.get('exitCode', ''))}".strip()
            )
        return events


async def status_of(request):
    with pytest.raises(EngineRefused) as refused:
        await request
    return refused.value.status


@pytest.fixture(scope="module")
def newest_url():
    """The URL of the newest engine, with the classic image store."""
    root = debians.ROOTS / debians.CURRENT
    if not root.exists():
        pytest.skip(f"there is no {root}; `tools/debian_root.sh {root.name}` makes it")
    try:
        with start_engine(Path(tempfile.mkdtemp(prefix="swl-")), root) as engine:
            make_image(engine.url)
            yield engine.url
    except EngineMissing as reason:
        pytest.skip(str(reason))


@pytest.fixture(params=["fake", REAL, NEWEST])
def url(request):
    if request.param == "fake":
        return URL
    return request.getfixturevalue("engine_url" if request.param == "real" else "newest_url")


@pytest.fixture
async def engine(url):
    with fake_transport() if url == URL else nullcontext() as transport:
        engine = Subject(url)
        engine.fake = transport and transport.engine
        await engine.watch()
        yield engine
        await engine.call_unless_done(APIClient.remove_container, engine.name, force=True)
        await engine.call_unless_done(APIClient.remove_network, engine.name)
        await engine.close()


async def test_an_unstarted_container_accepts_a_stop_but_no_signal(engine):
    container = await engine.create()

    await engine.call(APIClient.stop, container, timeout=0)

    assert await status_of(engine.call(APIClient.kill, container, "SIGTERM")) == 409
    assert await engine.state(container) == ("created", 0)


async def test_a_container_is_found_by_its_unique_name_and_in_the_list(engine):
    container = await engine.create()

    inspected, entry = await engine.inspect(engine.name), await engine.list_entry(container)

    assert (entry["Id"], entry["ImageID"], entry["State"]) == (inspected["Id"], inspected["Image"], "created")
    assert [entry["Id"] for entry in await engine.containers()] == [container]
    assert await status_of(engine.create()) == 409


async def test_a_second_start_does_nothing_unless_the_container_has_ended(engine):
    container = await engine.run()

    await engine.call(APIClient.start, container)
    await engine.call(APIClient.kill, container, "SIGKILL")
    assert sorted(await engine.events_until("die 137")) == ["create", "die 137", "kill 9", "start"]
    assert await engine.state(container) == ("exited", 137)
    await engine.call(APIClient.start, container)

    assert await engine.state(container) == ("running", 0)


async def test_past_events_show_the_signals_that_were_sent(engine):
    container = await engine.run()
    assert await engine.recent_signals(container) == set()

    await engine.call(APIClient.kill, container, "SIGINT")

    assert await engine.recent_signals(container) == {2}
    assert await engine.recent_signals("other") == set()


async def test_a_stop_uses_the_signal_and_the_grace_period_of_the_container(engine):
    container = await engine.run(StopSignal="SIGINT", StopTimeout=1)

    await engine.call(APIClient.stop, container)

    assert await engine.events_until("die 137") == ["create", "start", "kill 2", "kill 9", "die 137"]


async def test_a_forced_removal_kills_without_a_stop_signal(engine):
    container = await engine.run()
    assert await status_of(engine.call(APIClient.remove_container, container)) == 409

    await engine.call(APIClient.remove_container, container, force=True)

    assert {"kill 9", "kill 15"} & set(await engine.events_until("destroy")) == {"kill 9"}
    assert (await engine.inspect(container), await engine.list_entry(container)) == (None, {})
    assert await status_of(engine.call(APIClient.kill, container, "SIGTERM")) == 404


async def test_health_is_reported_as_an_event_and_in_the_container_state(engine):
    container = await engine.run(Healthcheck={"Test": ["CMD", "true"], "Interval": 5 * 10**8})

    await engine.events_until("health_status: healthy")

    assert (await engine.inspect(container))["State"]["Health"]["Status"] == "healthy"


async def test_an_ended_container_is_unhealthy_without_an_event(engine):
    container = await engine.run(Healthcheck={"Test": ["CMD", "true"], "Interval": 5 * 10**8})
    await engine.events_until("health_status: healthy")

    await engine.call(APIClient.kill, container, "SIGKILL")

    assert await engine.events_until("die 137") == ["kill 9", "die 137"]
    assert (await engine.inspect(container))["State"]["Health"]["Status"] == "unhealthy"


@contextmanager
def slow_volume_driver(name):
    """Serves a volume driver that holds up creations during the block, and then fails them.

    Yields an event that is set by the first creation.
    """
    PLUGINS.mkdir(parents=True, exist_ok=True)
    has_begun, may_fail = threading.Event(), threading.Event()

    def create(request):
        has_begun.set()
        may_fail.wait(60)
        request.say(200, {"Err": "full"})

    with mock_engine(PLUGINS / f"{name}.sock") as plugin:
        plugin.answers["POST /Plugin.Activate"] = lambda request: request.say(
            200, {"Implements": ["VolumeDriver"]}
        )
        plugin.answers["POST /VolumeDriver.Create"] = create
        try:
            yield has_begun
        finally:
            may_fail.set()
            (PLUGINS / f"{name}.sock").unlink()


async def test_a_name_is_reserved_before_its_container_can_be_inspected(engine):
    mounts = [{"Type": "volume", "Target": "/data", "VolumeOptions": {"DriverConfig": {"Name": engine.name}}}]
    if engine.fake:
        engine.fake.creation_seconds = 0.2
    with nullcontext() if engine.fake else slow_volume_driver(engine.name) as has_begun:
        creations = [asyncio.create_task(engine.create({"Mounts": mounts})) for _ in range(2)]

        (refused,), _ = await asyncio.wait(creations, return_when=asyncio.FIRST_COMPLETED)
        # An engine that has not found the driver yet would search for it for 15 s after the block.
        assert engine.fake or await asyncio.to_thread(has_begun.wait, 30)

        assert refused.exception().status == 409 and "already in use" in str(refused.exception())
        assert await engine.inspect(engine.name) is None
    await asyncio.gather(*creations, return_exceptions=True)


class Pull:
    """A running pull that records its progress messages."""

    def __init__(self, engine, image, tasks):
        self._messages, self._received = [], asyncio.Event()
        loop = asyncio.get_running_loop()

        def read(client):
            for message in client.pull(image, auth_config={}, stream=True, decode=True):
                raise_for_message(message)
                self._messages.append(message)
                loop.call_soon_threadsafe(self._received.set)

        self.task = tasks.create_task(engine.call(read))

    def statuses(self, layer):
        return [message["status"] for message in self._messages if message.get("id") == layer.id]

    async def until(self, layer, status):
        while status not in self.statuses(layer):
            self._received.clear()
            await self._received.wait()


@asynccontextmanager
async def pulls_in_line(engine, held_layers, queued_layer):
    """Yields a pull that is downloading `held_layers`, and a later one that needs `queued_layer`."""
    layers_by_tag = {"large": held_layers, "small": [queued_layer]}
    if engine.fake:
        engine.fake.new_layers = {f"app:{tag}": layers for tag, layers in layers_by_tag.items()}
    registry = nullcontext("app") if engine.fake else held_registry(layers_by_tag)
    async with registry as repository, asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        large = Pull(engine, f"{repository}:large", tasks)
        for layer in held_layers:
            await layer.requested.wait()
        small = Pull(engine, f"{repository}:small", tasks)
        await small.until(queued_layer, "Pulling fs layer")
        yield large, small


# The machine's engine may have containerd's image store, which has no queue in Engine 28.
with_classic_store = pytest.mark.parametrize("url", ["fake", NEWEST], indirect=True)


@with_classic_store
async def test_pulls_share_three_downloads_and_a_queued_layer_stays_silent(engine):
    held_layers, queued_layer = [Layer(), Layer(), Layer()], Layer()
    async with pulls_in_line(engine, held_layers, queued_layer) as (large, small):
        for layer in held_layers:
            layer.send_chunk()
            await large.until(layer, "Downloading")
        assert not queued_layer.requested.is_set()
        # The engine drops a progress message if its writer is not ready for it.
        assert small.statuses(queued_layer)[1:] in (["Waiting"], [])

        held_layers[0].release()
        queued_layer.release()
        await small.task

        for layer in held_layers[1:]:
            layer.release()


@with_classic_store
async def test_a_cancelled_pull_frees_its_downloads(engine):
    queued_layer = Layer()
    async with pulls_in_line(engine, [Layer(), Layer(), Layer()], queued_layer) as (large, small):
        large.task.cancel()
        queued_layer.release()

        await small.task


async def test_a_container_does_not_start_without_the_source_of_its_mount(engine, tmp_path):
    container = await engine.create(
        {"Mounts": [{"Type": "bind", "Source": str(tmp_path), "Target": "/data"}]}
    )
    tmp_path.rmdir()

    assert await status_of(engine.call(APIClient.start, container)) == 400
    assert (await engine.state(container))[0] == "created"


async def test_only_a_running_container_keeps_its_network(engine):
    options = {"driver": "bridge", "labels": engine.labels, "ipam": {"Config": [{"Subnet": FREE_SUBNET}]}}
    await engine.call(APIClient.create_network, engine.name, **options)
    (listed,) = await engine.call(APIClient.networks, filters={"label": [f"test={engine.name}"]})
    container = await engine.run(host={"NetworkMode": listed["Name"]})
    assert list((await engine.find(APIClient.inspect_network, engine.name))["Containers"]) == [container]
    assert await status_of(engine.call(APIClient.remove_network, engine.name)) == 403

    await engine.call(APIClient.stop, container, timeout=0)
    await engine.events_until("die 137")
    await engine.call(APIClient.remove_network, engine.name)

    assert await status_of(engine.call(APIClient.start, container)) == 404
