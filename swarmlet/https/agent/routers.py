"""Configures the node's routers from the assignments, and lets callers wait until that has taken effect.

The agent hands over every assignment, and its worker starts tasks through `running`. Keys are only in
memory, and in the routers' files, which are in a tmpfs and end with their tasks.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import structlog

from swarmlet.agent.extensions import Totals
from swarmlet.api import pb
from swarmlet.api.errors import NotFound
from swarmlet.https.agent.access_log import redacted
from swarmlet.https.agent.config import TraefikConfig, credentials_in, traefik_config
from swarmlet.https.agent.expired_certificates import superseded
from swarmlet.https.agent.hooks import HookRelay
from swarmlet.https.agent.options import Access, passwords_in
from swarmlet.https.agent.traffic import RouteKey, RouteTraffic, TrafficMeter, route_traffic
from swarmlet.https.router.proxies import trusted_proxies_of
from swarmlet.https.router.traffic import keeps_paths
from swarmlet.network.table import EndpointTable
from swarmlet.rules.routes.router import is_router
from swarmlet.runtime.base import TaskController, TaskFailed
from swarmlet.runtime.task_files import ROUTER_DIRECTORY, TaskFiles
from swarmlet.util.backoff import Backoff
from swarmlet.util.files import replace_file
from swarmlet.util.task_set import cancel, first_of, run_to_completion

if TYPE_CHECKING:
    from swarmlet.https.agent.instance import Instance

START_SECONDS = 60.0
"""How long a new router may take to apply its first configuration."""
REQUESTS_SECONDS = 5.0
"""How long the stop of a task waits for the requests that the router has sent to it."""
POLL_SECONDS_MIN, POLL_SECONDS_MAX = 0.01, 0.2
"""The agent must poll: Traefik signals neither that it has read a file nor that a request has ended."""
WRITE_AGAIN_SECONDS = 10.0
"""How long until the file is written again, if the write has failed or the router has not applied it."""
EXPIRY_CHECK_SECONDS = 10.0
"""How often the certificates' dates are compared with the clock. One long sleep would miss its steps."""
FILE_NAME = "routes.yml"

log = structlog.get_logger(__name__)


@dataclass(eq=False)
class _Router:
    task: pb.Task
    written: str = ""
    """The marker of the configuration in its file."""
    applied: int = 0
    """The newest version of the endpoint table that the router has loaded."""
    left_out: set[str] = field(default_factory=set)
    """The keys of the expired certificates that its newest configuration lacks."""
    instance: Instance | None = None
    """The handle of the running router; None until the router may have clients."""


class Routers:
    """Implements the agent's `TaskHooks`."""

    def __init__(
        self, webhooks: HookRelay | None = None, now: Callable[[], datetime] = lambda: datetime.now(UTC)
    ) -> None:
        self._now = now
        self._webhooks = webhooks
        """Receives the hook calls that arrive at the host names of routes."""
        self._meter = TrafficMeter()
        self._table = EndpointTable()
        self._certificates: dict[str, pb.KeyPair] = {}
        self._thumbprint = ""
        self._passwords: Mapping[str, str] = {}
        self._version = 0
        """Counts the tables. While it is 0, an adopted router keeps the configuration that it has."""
        self._has_credentials = False
        """Whether certificates, thumbprint and passwords are known: from assignments, or a router's file."""
        self._routers: set[_Router] = set()
        self._expected: set[str] = set()
        """The tasks of routers that serve, but that this daemon has not reached yet."""
        self._draining: dict[str, float] = {}
        """The deadline for the open requests of each draining task, by the task's address."""
        self._changed = asyncio.Event()

    def expect(self, task: pb.Task, life: asyncio.Task[None]) -> None:
        """Makes `applied` wait for `task` if it is a router that runs already and has yet to be adopted.

        Call it for every new task machine. `life` runs that machine; the wait ends with it at the latest.
        """
        if is_router(task) and task.status.state == pb.TASK_STATE_RUNNING:
            self._expected.add(task.id)
            life.add_done_callback(lambda _: self._stop_expecting(task.id))

    def _stop_expecting(self, task_id: str) -> None:
        """Stops `applied` from waiting for the adoption of this router task, and wakes the waiters."""
        self._expected.discard(task_id)
        self._notify()

    def take(self, assignments: pb.Assignments, table: EndpointTable) -> None:
        """Applies the certificates and passwords in the assignments, and `table`, which results from them."""
        if assignments.complete:
            self._certificates, self._thumbprint, self._passwords = {}, "", {}
        if assignments.HasField("router"):
            sent = assignments.router
            removed = set(sent.removed_fingerprints)
            # A new dict: a thread may be reading the old one.
            self._certificates = {key: pair for key, pair in self._certificates.items() if key not in removed}
            self._certificates.update((pair.fingerprint, pair) for pair in sent.certificates)
            self._thumbprint = sent.thumbprint
            if sent.HasField("passwords"):
                self._passwords = dict(sent.passwords.files)
        self._has_credentials = True
        self.reroute(table)

    def reroute(self, table: EndpointTable) -> None:
        """Gives the routers a new endpoint table; their certificates stay."""
        self._table = table
        self._version += 1
        self._notify()

    async def applied(self) -> None:
        """Waits until all running routers have loaded the current endpoint table."""
        version = self._version
        await self._until(lambda: not self._expected)
        await self._until(
            lambda: all(router.instance is None or router.applied >= version for router in self._routers)
        )

    async def drained(self) -> None:
        """Waits for `applied`, then for requests to draining tasks to end, for up to REQUESTS_SECONDS."""
        await self.applied()
        loop = asyncio.get_running_loop()
        while awaited := {address for address, until in self._draining.items() if until > loop.time()}:
            if not await self._has_connections(awaited):
                return
            await asyncio.sleep(POLL_SECONDS_MAX / 2)

    async def traffic(self) -> dict[RouteKey, RouteTraffic] | None:
        """Returns the request metrics by route; empty without a router, None if it does not respond."""
        instance = next((router.instance for router in self._routers if router.instance), None)
        if instance is None:
            return None if self._expected else {}
        metrics = await instance.metrics()
        return None if metrics is None else await asyncio.to_thread(route_traffic, metrics, self._table)

    async def measure_traffic(self) -> dict[str, Totals] | None:
        counted = await self.traffic()
        increases = self._meter.measure(counted)
        return increases if counted else None

    def wait_reason(self, task: pb.Task) -> str:
        return "waits for its routes to be loaded" if is_router(task) else ""

    def redact(self, task: pb.Task, line: bytes) -> bytes:
        return redacted(line) if is_router(task) else line

    @asynccontextmanager
    async def running(self, task: pb.Task, controller: TaskController) -> AsyncIterator[None]:
        """Starts the task. If it is a router, also keeps its Traefik configuration current during the block.

        For a new router, the block begins once it has loaded its configuration. Raises TaskFailed if the
        router has ended, and what `controller.start` raises.
        """
        if not is_router(task):
            await controller.start()
            yield
            return
        # Imported here, because most nodes never need the module's HTTP server.
        from swarmlet.https.agent.instance import entered

        router = _Router(task)
        # A router that restarts in place is a new one, unless only its file has the routes.
        is_restarted = (
            task.status.restarts_in_place.is_starting and self._has_credentials and self._version > 0
        )
        is_adopted = task.status.state == pb.TASK_STATE_RUNNING and not is_restarted
        if self._has_credentials and not is_adopted:
            await self._write(router, await self._config(router))
        await controller.start()
        async with AsyncExitStack() as stack:
            try:
                if (namespace := controller.network_namespace()) is None:
                    raise NotFound("the router has no container")
                instance = await stack.enter_async_context(entered(namespace, self._webhooks))
            except NotFound:
                # The router has ended, and `controller.wait` raises the reason if it has failed.
                await controller.wait()
                raise TaskFailed("the router has ended") from None
            self._routers.add(router)
            stack.callback(self._forget, router)
            stack.push_async_callback(cancel, asyncio.create_task(self._follow(router, instance)))
            if not is_adopted:
                await self._first_applied(router, controller)
            router.instance = instance
            self._stop_expecting(task.id)
            yield

    async def _first_applied(self, router: _Router, controller: TaskController) -> None:
        """Waits until a new router has loaded its first configuration. Raises TaskFailed."""

        async def timeout() -> None:
            await self._until(lambda: self._has_credentials)
            await asyncio.sleep(START_SECONDS)

        for finished_task in await first_of(
            controller.wait(), self._until(lambda: router.applied > 0), timeout()
        ):
            finished_task.result()
        if not router.applied:
            raise TaskFailed(
                "the router has not loaded its configuration: see its logs; the image's entry point must be "
                "Traefik 3"
            )

    async def _follow(self, router: _Router, instance: Instance) -> None:
        """Reconfigures the router whenever it is outdated, until cancelled."""
        confirmed = ""
        while True:
            await self._until_outdated(router)
            if not self._has_credentials:
                await self._recover_credentials(router)
            version, config = self._version, await self._config(router)
            if config.marker != confirmed:
                confirmed = ""
                if not await self._apply_config(router, instance, config):
                    continue
            until = asyncio.get_running_loop().time() + REQUESTS_SECONDS
            self._draining = {address: self._draining.get(address, until) for address in config.draining}
            confirmed, router.applied = config.marker, version
            self._notify()

    async def _until_outdated(self, router: _Router) -> None:
        """Waits for a new endpoint table, or until an expiry changes which certificates the router gets."""
        while self._version <= router.applied:
            try:
                async with asyncio.timeout(EXPIRY_CHECK_SECONDS):
                    await self._until(lambda: self._version > router.applied)
            except TimeoutError:
                if await asyncio.to_thread(superseded, self._certificates, self._now()) != router.left_out:
                    self.reroute(self._table)

    async def _recover_credentials(self, router: _Router) -> None:
        """Reads the credentials from the router's file, for a daemon that has had no leader yet.

        If that fails, waits for a leader to send them.
        """
        try:
            credentials = await asyncio.to_thread(_read_credentials, router.task, self._table)
        except (OSError, ValueError, LookupError) as error:
            log.warning("the router keeps its routes until there is a leader", reason=type(error).__name__)
            await self._until(lambda: self._has_credentials)
            return
        if not self._has_credentials:
            self._certificates, self._thumbprint, self._passwords = credentials
            self._has_credentials = True

    async def _apply_config(self, router: _Router, instance: Instance, config: TraefikConfig) -> bool:
        """Writes the configuration, and returns whether the router has loaded it in time."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + WRITE_AGAIN_SECONDS
        backoff = Backoff(POLL_SECONDS_MIN, POLL_SECONDS_MAX, factor=1.5)
        await self._write(router, config)
        while not await instance.has_marker(config.marker):
            if loop.time() > deadline:
                log.warning("the router has not applied its configuration yet", task=router.task.id)
                router.written = ""
                return False
            await asyncio.sleep(backoff.next_seconds())
        return True

    async def _config(self, router: _Router) -> TraefikConfig:
        """Builds the router's Traefik configuration from current endpoints, certificates and passwords."""
        table, certificates, thumbprint = self._table, self._certificates, self._thumbprint
        access = Access(self._passwords, trusted_proxies_of(router.task), keeps_paths(router.task))
        router.left_out = await asyncio.to_thread(superseded, certificates, self._now())
        served = {key: pair for key, pair in certificates.items() if key not in router.left_out}
        return await asyncio.to_thread(traefik_config, table, served, thumbprint, access)

    async def _write(self, router: _Router, config: TraefikConfig) -> None:
        """Writes the router's configuration file unless it is current. A failure is only logged."""
        if router.written == config.marker:
            return
        try:
            # Wait even if cancelled, or the thread could write keys after the task's files were removed.
            await run_to_completion(asyncio.to_thread(_replace_config, router.task, config.text))
        except OSError as error:
            log.error("cannot write the router's configuration", task=router.task.id, error=str(error))
        else:
            router.written = config.marker

    async def _has_connections(self, addresses: set[str]) -> bool:
        """Whether any router has a connection to one of the addresses."""
        for router in list(self._routers):
            # This router may have stopped while another router was queried.
            if router.instance is not None and addresses & await router.instance.peers():
                return True
        return False

    def _forget(self, router: _Router) -> None:
        """Removes the router from the set of running routers, and wakes the waiters."""
        router.instance = None
        self._routers.discard(router)
        self._notify()

    def _notify(self) -> None:
        """Wakes the callers of `_until`, which check their conditions again."""
        self._changed.set()
        self._changed.clear()

    async def _until(self, holds: Callable[[], bool]) -> None:
        """Waits until `holds()` is true, and checks it again whenever the routers' state changes."""
        while not holds():
            await self._changed.wait()


def _read_credentials(
    task: pb.Task, table: EndpointTable
) -> tuple[dict[str, pb.KeyPair], str, dict[str, str]]:
    """Returns the certificates, thumbprint and passwords in a router's file, to be used with `table`."""
    text = _config_path(task).read_bytes()
    return *credentials_in(text), passwords_in(text, table)


def _replace_config(task: pb.Task, text: bytes) -> None:
    """Replaces the content of the router task's Traefik configuration file with `text`."""
    replace_file(_config_path(task), [text], mode=0o644)


def _config_path(task: pb.Task) -> Path:
    directory = TaskFiles(task.node_id).directory_of(task.id)
    if directory is None:
        raise FileNotFoundError("the task's directory in memory is gone: restart the router")
    return directory / ROUTER_DIRECTORY / FILE_NAME
