"""The engine's containers, networks and events, and its API for them. It uses the event loop's clock."""

import asyncio
import itertools
import signal
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

IMAGE_ID = "sha256:" + "a" * 64
EPOCH = datetime(2020, 1, 1, tzinfo=UTC).timestamp()
"""The wall clock when the loop's clock is 0."""
INFO = {
    "ServerVersion": "28.5.0",
    "Architecture": "x86_64",
    "OSType": "linux",
    "NCPU": 2,
    "MemTotal": 1 << 30,
    "LoggingDriver": "json-file",
    "LiveRestoreEnabled": True,
    "Plugins": {"Volume": ["local"], "Network": ["bridge", "overlay"], "Log": ["json-file"]},
}
DOWNLOADS_MAX = 3
"""Shared by all pulls, as in the classic image store. Engine 28 has no such queue with containerd's."""
_NO_PID = 2**22 + 1
"""Above the kernel's limit, so that no real process is touched."""
_NEVER = "0001-01-01T00:00:00Z"


class Refusal(Exception):
    """An error response. Its arguments are the status and the message."""


@dataclass
class Request:
    method: str
    path: str
    query: dict = field(default_factory=dict)
    body: dict | None = None

    def __str__(self):
        return f"{self.method} {self.path}"


@dataclass
class Program:
    """What has happened to a container's program. It outlasts the container."""

    container: dict
    starts: int = 0
    signals: list = field(default_factory=list)
    """The time and the name of each."""
    started_at: float | None = None
    ended_at: float | None = None

    @property
    def runs(self):
        return self.container["State"]["Running"]

    @property
    def signal_names(self):
        return [name for _, name in self.signals]


class FakeEngine:
    """Has every image. A program exits on any signal, after the seconds in its label `stop_seconds`."""

    def __init__(self):
        self.containers, self.networks, self.programs = {}, {}, {}
        self.streams = {}
        """The filters of each queue of events. None in a queue ends its stream."""
        self.image_config = {}
        self.new_layers = {}
        """The layers that the next pull of each image downloads."""
        self._downloads = asyncio.Semaphore(DOWNLOADS_MAX)
        self._pulls = {}
        """The task that fills each queue of progress messages."""
        self.damaged = set()
        """The ids of containers that cannot be inspected."""
        self.away_until = 0.0
        self.creation_seconds = 0.0
        """How long a labelled container has only its name, as while a new volume is filled."""
        self._reserved_names = set()
        self._loop = asyncio.get_running_loop()
        self.booted_at = self._loop.time() - 1
        self._started = self._timestamp()
        self._history = []
        self._numbers = itertools.count(1)

    def restart(self, seconds):
        """Restarts with live-restore: the API is unavailable, and the containers keep running."""
        self.away_until = self._loop.time() + seconds
        self._started = self._timestamp(seconds)
        self._history.clear()
        while self.streams:
            self.streams.popitem()[0].put_nowait(None)

    def reboot(self):
        self.restart(0.1)
        self.booted_at = self._loop.time() - 1e-5
        for container in self.containers.values():
            self.exit(container, 255)

    def exit(self, container, code):
        if container["State"]["Running"]:
            container["State"].update(
                Status="exited", Running=False, Pid=0, ExitCode=code, FinishedAt=self._timestamp()
            )
            if "Health" in container["State"]:
                container["State"]["Health"] = {"Status": "unhealthy"}
            self.programs[container["Id"]].ended_at = self._loop.time()
            for network in self.networks.values():
                network["Containers"].pop(container["Id"], None)
            self._emit(container, "die", exitCode=str(code))

    def set_health(self, container, status):
        if container["State"]["Running"]:
            container["State"]["Health"] = {"Status": status}
            self._emit(container, f"health_status: {status}")

    def disconnect(self, stream):
        """Ends a queue of events, or the pull that it reports on, because the client has gone."""
        self.streams.pop(stream, None)
        if pull := self._pulls.pop(stream, None):
            pull.cancel()

    async def serve(self, request):
        """Returns the response's body, or a queue of events or progress messages. Raises Refusal."""
        filters = request.query.get("filters", {})
        match request.method, *request.path.strip("/").split("/"):
            case "GET", "_ping" | "version":
                return {"ApiVersion": "1.51", "MinAPIVersion": "1.24"}
            case "GET", "info":
                return INFO
            case ("GET", "plugins") | ("GET", "images", "json"):
                return []
            case "GET", "volumes":
                return {"Volumes": []}
            case "GET", "images", *_, "json":
                return {"Id": IMAGE_ID, "Config": self.image_config}
            case "POST", "images", "create":
                return self._pull(f"{request.query.get('fromImage')}:{request.query.get('tag')}")
            case "GET", "events":
                return self._events(filters, is_past="until" in request.query)
            case "GET", "containers", "json":
                entries = map(_list_entry, reversed(self.containers.values()))
                return [entry for entry in entries if _passes(entry, filters)]
            case "POST", "containers", "create":
                return await self._create_slowly(request.query["name"], request.body)
            case method, "containers", name, *action:
                return await self._act(self._container(name), "".join(action) or method, request.query)
            case "GET", "networks":
                return [network for network in self.networks.values() if _passes(network, filters)]
            case "GET", "networks", "bridge":
                return {"Created": self._started}
            case "POST", "networks", "create":
                return self._create_network(request.body)
            case method, "networks", name, *action:
                return self._act_on_network(self._network(name), "".join(action) or method, request.body)
        raise Refusal(404, f"{request}: not found")

    def _container(self, name):
        for container in self.containers.values():
            if name in (container["Id"], container["Name"][1:]):
                return container
        raise Refusal(404, f"No such container: {name}")

    def _network(self, name):
        if name not in self.networks:
            raise Refusal(404, f"network {name} not found")
        return self.networks[name]

    def _pull(self, image):
        """Reports only the downloads, and continues through a restart, unlike a real engine."""
        if image not in self.new_layers:
            return {"status": "Image is up to date"}
        messages = asyncio.Queue()

        async def download_all(layers):
            await asyncio.gather(*(self._download(layer, messages.put_nowait) for layer in layers))
            messages.put_nowait(None)

        self._pulls[messages] = asyncio.create_task(download_all(self.new_layers.pop(image)))
        return messages

    async def _download(self, layer, report):
        report({"id": layer.id, "status": "Pulling fs layer"})
        if self._downloads.locked():
            report({"id": layer.id, "status": "Waiting"})
        async with self._downloads:
            received_bytes = 0
            async for chunk in layer.download():
                received_bytes += len(chunk)
                report(
                    {"id": layer.id, "status": "Downloading", "progressDetail": {"current": received_bytes}}
                )
        report({"id": layer.id, "status": "Download complete"})

    async def _create_slowly(self, name, config):
        """Continues if the client disconnects."""
        if not (self.creation_seconds and config.get("Labels")) or self._is_taken(name):
            return self._create(name, config)
        created = self._loop.create_future()

        def register():
            self._reserved_names.remove(name)
            created.set_result(self._create(name, config))

        self._reserved_names.add(name)
        self._loop.call_later(self.creation_seconds, register)
        return await asyncio.shield(created)

    def _is_taken(self, name):
        return name in self._reserved_names or any(
            container["Name"][1:] == name for container in self.containers.values()
        )

    def _create(self, name, config):
        if self._is_taken(name):
            raise Refusal(409, "the container name is already in use")
        host = {"LogConfig": {"Config": {}}} | config["HostConfig"]
        state = {"Status": "created", "Running": False, "Pid": 0, "ExitCode": 0}
        container = {
            "Id": f"c{next(self._numbers)}",
            "Name": f"/{name}",
            "Created": self._timestamp(),
            "Image": IMAGE_ID,
            "Config": {"Labels": {}}
            | self.image_config
            | {key: config[key] for key in config if config[key]},
            "HostConfig": host,
            "State": state | {"StartedAt": _NEVER, "FinishedAt": _NEVER},
            "NetworkSettings": {"Networks": {host.get("NetworkMode") or "bridge": {}}},
        }
        self.containers[container["Id"]] = container
        self.programs[container["Id"]] = Program(container)
        self._emit(container, "create")
        return {"Id": container["Id"]}

    async def _act(self, container, action, query):
        is_running = container["State"]["Running"]
        match action:
            case "json" if container["Id"] in self.damaged:
                raise Refusal(500, "readlink overlay2: invalid argument")
            case "json":
                return container
            case "start" if not is_running:
                self._start(container)
            case "kill" if not is_running:
                raise Refusal(409, "the container is not running")
            case "kill":
                self._signal(container, query["signal"])
            case "stop" if is_running:
                self._signal(container, container["Config"].get("StopSignal", "SIGTERM"))
                grace_seconds = int(query.get("t", container["Config"].get("StopTimeout", 10)))
                await asyncio.sleep(min(grace_seconds, _stop_seconds(container) + 0.01))
                self._signal(container, "SIGKILL")
            case "DELETE" if is_running and not query["force"]:
                raise Refusal(409, "cannot remove a running container")
            case "DELETE":
                self._signal(container, "SIGKILL")
                del self.containers[container["Id"]]
                self._emit(container, "destroy")
        return None

    def _start(self, container):
        for mount in container["HostConfig"].get("Mounts") or ():
            if mount["Type"] == "bind" and not Path(mount["Source"]).exists():
                raise Refusal(400, "bind source path does not exist")
        names = container["NetworkSettings"]["Networks"].keys() - {"bridge", "host", "none"}
        for network in [self._network(name) for name in names]:
            network["Containers"][container["Id"]] = {"Name": container["Name"][1:]}
        container["State"].update(
            Status="running", Running=True, Pid=_NO_PID, ExitCode=0, StartedAt=self._timestamp(-1e-4)
        )
        program = self.programs[container["Id"]]
        program.starts += 1
        program.started_at = self._loop.time()
        self._emit(container, "start")
        if container["Config"].get("Healthcheck", {}).get("Test"):
            container["State"]["Health"] = {"Status": "starting"}
            self._loop.call_later(0.5, self.set_health, container, "healthy")

    def _signal(self, container, name):
        if not container["State"]["Running"]:
            return
        self.programs[container["Id"]].signals.append((self._loop.time(), name))
        self._emit(container, "kill", signal=str(signal.Signals[name].value))
        if name == "SIGKILL":
            self.exit(container, 137)
        else:
            self._loop.call_later(_stop_seconds(container), self.exit, container, 0)

    def _create_network(self, config):
        if config["Name"] in self.networks:
            raise Refusal(409, "the network already exists")
        network = {"Id": f"n{next(self._numbers)}", "EnableIPv6": False, "Containers": {}} | config
        self.networks[config["Name"]] = network
        return {"Id": network["Id"]}

    def _act_on_network(self, network, action, body):
        match action:
            case "connect":
                self._container(body["Container"])["NetworkSettings"]["Networks"][network["Name"]] = {}
            case "DELETE" if network["Containers"]:
                raise Refusal(403, "the network has active endpoints")
            case "DELETE":
                del self.networks[network["Name"]]
        return network

    def _events(self, filters, *, is_past):
        queue = asyncio.Queue()
        if is_past:
            for event in [*(event for event in self._history if _is_wanted(event, filters)), None]:
                queue.put_nowait(event)
        else:
            self.streams[queue] = filters
        return queue

    def _emit(self, container, action, **attributes):
        attributes["name"] = container["Name"][1:]
        actor = {"ID": container["Id"], "Attributes": container["Config"]["Labels"] | attributes}
        self._history.append(event := {"Action": action, "Actor": actor})
        for queue, filters in self.streams.items():
            if _is_wanted(event, filters):
                queue.put_nowait(event)

    def _timestamp(self, later_seconds=0):
        return datetime.fromtimestamp(EPOCH + self._loop.time() + later_seconds, UTC).isoformat()


def _stop_seconds(container):
    return float(container["Config"]["Labels"].get("stop_seconds", 0))


def _list_entry(container):
    state, labels = container["State"]["Status"], container["Config"]["Labels"]
    names = {"Names": [container["Name"]], "Image": container["Config"].get("Image")}
    return {"Id": container["Id"], "ImageID": IMAGE_ID, "State": state, "Labels": labels} | names


def _is_wanted(event, filters):
    actor, action = event["Actor"], event["Action"].partition(":")[0]
    entry = {"Container": actor["ID"], "Labels": actor["Attributes"], "Event": action, "Type": "container"}
    return _passes(entry, filters)


def _passes(entry, filters):
    """Whether the entry has all labels of the filters, and one value of each other filter."""
    labels = {*entry["Labels"], *map("=".join, entry["Labels"].items())}
    return all(
        labels.issuperset(values) if key == "label" else entry[key.title()] in values
        for key, values in filters.items()
    )
