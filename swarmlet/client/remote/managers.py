"""Connections to a daemon through ssh: to one host, or to the first of several that can serve.

A host without power cannot be told from a slow one. So no attempt is abandoned early: the next host is tried
in parallel (as in RFC 8305), and the first manager that responds gets the command's requests.
"""

import enum
import queue
import threading
import time
from typing import NamedTuple

from swarmlet.api.v1 import control_pb2
from swarmlet.client import contexts
from swarmlet.client.errors import CannotConnect, CliError
from swarmlet.client.remote import discovery, relay, session, ssh
from swarmlet.client.remote.dial import Attempt, DialFailed, info_of
from swarmlet.client.remote.ssh import FAILED, Destination
from swarmlet.transport.ttrpc.blocking import CallFailed, Connection, StatusCode

_RESTART_PAUSE_SECONDS = 0.5


class _Rank(enum.IntEnum):
    HAS_LEADER = enum.auto()
    ELECTING = enum.auto()
    WITHOUT_MAJORITY = enum.auto()
    NO_MANAGER = enum.auto()


class _Reached(NamedTuple):
    host: Destination
    connection: Connection
    info: control_pb2.SwarmInfoResponse

    @property
    def rank(self) -> _Rank:
        """How well the daemon can serve commands; the lowest rank is preferred."""
        if not self.info.control_available:
            return _Rank.NO_MANAGER
        if self.info.leader_id:
            return _Rank.HAS_LEADER
        return _Rank.WITHOUT_MAJORITY if self.info.majority_lost_seconds else _Rank.ELECTING


class Managers:
    """Connects through ssh to the best of several hosts. The remote counterpart of `client.Address`."""

    def __init__(self, urls: str, context: str = "") -> None:
        """Parses the comma-separated `urls`, and adds the managers that `context` knows. Raises CliError."""
        self._configured_urls = [session.parse(url).url for url in urls.split(",")]
        self._context = context
        try:
            self._learned = contexts.learned(context) if context else contexts.Learned()
            self._hosts = self._known_hosts()
        except ValueError, CliError:
            # A damaged file is replaced, and must not keep the user from the hosts that they gave.
            self._learned = contexts.Learned()
            self._hosts = self._known_hosts()
        self.current = self._hosts[0]
        """The host of the last connection."""
        self._failures: dict[str, DialFailed] = {}
        self._slow_urls: set[str] = set()
        """Hosts that were still silent when another one had answered."""
        self._error: CliError | None = None
        self._first: Connection | None = None
        self._lock = threading.Lock()

    def await_restart(self, timeout_seconds: float) -> None:
        """Makes the first connection, and waits for a daemon that restarts. Raises CannotConnect."""
        deadline = time.monotonic() + timeout_seconds
        while self._first is None:
            try:
                self._first = self._choose()
            except CannotConnect:
                is_restarting = any(failure.status == relay.RESTARTING for failure in self._failures.values())
                if not is_restarting or time.monotonic() > deadline:
                    raise
                time.sleep(_RESTART_PAUSE_SECONDS)

    def dial(self) -> Connection:
        """Returns a connection to a manager. Raises CallFailed, so that the call is repeated."""
        with self._lock:
            first, self._first, self._error = self._first, None, None
            if first is not None and first.is_open():
                return first
            try:
                return self._choose()
            except CliError as error:
                self._error = error
                raise CallFailed(StatusCode.UNAVAILABLE, str(error)) from None

    def check(self) -> None:
        """Raises CliError if the last attempt to connect has failed."""
        if self._error is not None:
            raise self._error

    def failure(self) -> tuple[str, float]:
        """Returns no failure: the relay reports a failed daemon when it connects."""
        return "", 0.0

    def _known_hosts(self) -> list[Destination]:
        return [
            session.parse(url) for url in dict.fromkeys([*self._configured_urls, *self._learned.managers])
        ]

    def _choose(self) -> Connection:
        """Connects to a manager with a leader, else any manager, else any daemon. Raises CannotConnect."""
        hosts = sorted(self._hosts, key=self._order)
        reached_hosts = sorted(self._race(hosts), key=lambda reached: reached.rank)
        if not reached_hosts:
            text = "Cannot connect to the swarmlet daemon at {}: {}"
            raise CannotConnect("\n".join(text.format(host.url, self._failures[host.url]) for host in hosts))
        chosen, *others = reached_hosts
        for other in others:
            other.connection.close()
        self.current = chosen.host
        if self._context and chosen.rank == _Rank.HAS_LEADER:
            self._learned = discovery.update(self._context, self._configured_urls, self._learned, *chosen)
            self._hosts = self._known_hosts()
        return chosen.connection

    def _order(self, host: Destination) -> tuple[bool, ...]:
        """Sort key: hosts with a shared connection first; slow, failed and removed hosts last."""
        has_failed, is_removed = host.url in self._failures, host.url in self._learned.removed
        return is_removed, has_failed, host.url in self._slow_urls, not session.is_shared(host)

    def _race(self, hosts: list[Destination]) -> list[_Reached]:
        """Tries the hosts, each after a failure or a short delay, until a manager with a leader answers.

        Only an attempt that starts alone may ask the user. One that would have to is repeated alone.
        """
        waiting, needing_user = list(hosts), list[Destination]()
        running: list[Attempt] = []
        reached_hosts: list[_Reached] = []
        outcomes: queue.SimpleQueue[tuple[Attempt, _Reached | DialFailed]] = queue.SimpleQueue()
        try:
            while waiting or needing_user or running:
                is_asking = any(other.is_interactive and other.is_authenticating for other in running)
                if (waiting and not is_asking) or not running:
                    host = (waiting or needing_user).pop(0)
                    if (
                        reached_hosts
                        and host.url in self._failures
                        and self._failures[host.url].status == FAILED
                    ):
                        # Asking it again would take the whole timeout for connecting.
                        continue
                    running.append(Attempt(host, is_interactive=not running))
                    threading.Thread(target=self._run, args=(running[-1], outcomes), daemon=True).start()
                    if waiting and host.url in ssh.silent_urls:
                        ssh.silent_urls.remove(host.url)
                        continue
                try:
                    attempt, outcome = outcomes.get(timeout=ssh.ATTEMPT_DELAY_SECONDS)
                except queue.Empty:
                    # The silent host may be the leader that the others are replacing.
                    if not waiting and any(reached.rank == _Rank.ELECTING for reached in reached_hosts):
                        break
                    continue
                running.remove(attempt)
                if isinstance(outcome, _Reached):
                    self._failures.pop(attempt.host.url, None)
                    self._slow_urls.discard(attempt.host.url)
                    reached_hosts.append(outcome)
                    if outcome.rank == _Rank.HAS_LEADER:
                        break
                elif not attempt.is_interactive and session.needs_user(str(outcome)):
                    needing_user.append(attempt.host)
                else:
                    self._failures[attempt.host.url] = outcome
        finally:
            for attempt in running:
                self._slow_urls.add(attempt.host.url)
                attempt.cancel()
        return reached_hosts

    def _run(
        self, attempt: Attempt, outcomes: queue.SimpleQueue[tuple[Attempt, _Reached | DialFailed]]
    ) -> None:
        """Makes the connection attempt, and puts its result or failure on the queue."""
        outcome: _Reached | DialFailed = DialFailed("the connection broke")
        try:
            outcome = self._reach(attempt)
        except CliError as error:
            outcome = error if isinstance(error, DialFailed) else DialFailed(str(error))
        finally:
            outcomes.put((attempt, outcome))

    def _reach(self, attempt: Attempt) -> _Reached:
        """Connects to a host, and checks that it is in the context's swarm. Raises CliError."""
        host, connection = attempt.host, attempt.connect()
        if len(self._hosts) == 1 and not self._context:
            return _Reached(host, connection, control_pb2.SwarmInfoResponse())
        info = info_of(connection)
        is_users_choice = host.url in self._configured_urls and host.url not in self._learned.removed
        if not is_users_choice and info.cluster_id != self._learned.cluster_id:
            connection.close()
            raise DialFailed("it is no longer part of this context's swarm", relay.NOT_RUNNING)
        return _Reached(host, connection, info)
