"""The connection to a daemon, at its socket or through ssh: calls, retries, and their errors.

Every command that needs a daemon opens one `Client`. Reads and writes are repeated
while the cluster has no leader or an outcome is unknown, until `--timeout` has passed,
or until a daemon says that a majority is gone and the user did not ask to wait for it;
a write keeps its operation id, so that it is done once. Synchronous: a command is one
thread that waits for one thing.
"""

import os
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple, Self, cast

lazy from google.protobuf.descriptor import ServiceDescriptor
lazy from google.protobuf.message import Message

from swarmlet.api.v1 import control_pb2
from swarmlet.api.wire import KIND_TRAILER, MAJORITY_LOST_TRAILER, STALE_METADATA, TOO_OLD
from swarmlet.client.errors import CannotConnect, CliError, DaemonError, NoMajority, NotFound
from swarmlet.transport.local_socket import FAILURE_SUFFIX, RESTARTING_SUFFIX, RESTARTING_TIMEOUT_SECONDS
from swarmlet.transport.ttrpc.blocking import BlockingChannel, CallFailed, StatusCode, Stub
from swarmlet.util.backoff import Backoff
lazy from swarmlet.api import pb
lazy from swarmlet.api.pb import Filter, Node
lazy from swarmlet.api.releases import WAY_FORWARD, describe_too_old, is_too_old, runs_too_old
lazy from swarmlet.api.v1.control_pb2_grpc import ControlStub, LocalSwarmStub
lazy from swarmlet.client.remote import managers
lazy from swarmlet.client.remote.managers import Managers
lazy from swarmlet.client.remote.ssh import Destination
lazy from swarmlet.control.interface import Repeatable

type Request = Message | Iterator[Message]

ATTEMPT_TIMEOUT_SECONDS = 12.0
"""One attempt's share of the timeout, a little more than a daemon takes to say that it has no leader."""
RESTART_SECONDS = 5.0
"""How long a service manager may take to restart a failed daemon."""
PAUSE_SECONDS_FIRST = 0.05
PAUSE_SECONDS_MAX = 1.0

# The RPCs behind `Client.get`, `find`, `create`, `update` and `remove`, by the kind of object.
_GET_RPCS = {
    "Cluster": "GetCluster",
    "Config": "GetConfig",
    "Network": "GetNetwork",
    "Node": "GetNode",
    "Secret": "GetSecret",
    "Service": "GetService",
    "Task": "GetTask",
}
_LIST_RPCS = {
    "Config": "ListConfigs",
    "Network": "ListNetworks",
    "Node": "ListNodes",
    "Secret": "ListSecrets",
    "Service": "ListServices",
    "Task": "ListTasks",
    "Volume": "ListVolumes",
}
_CREATE_RPCS = {
    "Config": "CreateConfig",
    "Network": "CreateNetwork",
    "Secret": "CreateSecret",
    "Service": "CreateService",
}
_UPDATE_RPCS = {
    "Cluster": "UpdateCluster",
    "Config": "UpdateConfig",
    "Node": "UpdateNode",
    "Secret": "UpdateSecret",
    "Service": "UpdateService",
}
_REMOVE_RPCS = {
    "Config": "RemoveConfig",
    "Network": "RemoveNetwork",
    "Node": "RemoveNode",
    "Secret": "RemoveSecret",
    "Service": "RemoveService",
}

_STREAMS_THAT_WRITE = {
    "ImportVolume",
    "LoadVolume",
    "MoveVolume",
    "Prune",
    "PushImage",
    "RemoveVolume",
    "RestoreVolume",
    "RunTask",
}

_GRPC_DEADLINE = "Deadline Exceeded"
"""gRPC's own text for an expired deadline on this side."""

_RETRYABLE_CODES = (StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED)


class Address(NamedTuple):
    path: str

    @classmethod
    def parse(cls, text: str) -> Address:
        """Parses `unix:///path` or a path. Raises CliError for anything else."""
        scheme, separator, rest = text.partition("://")
        path = (rest if separator else text.removeprefix("unix:")).rstrip("/")
        if (separator and scheme != "unix") or path in ("", "."):
            raise CliError(
                f'unable to parse host "{text}": want ssh://user@host, unix:///path/to/socket or a path'
            )
        return cls(os.path.abspath(path))  # noqa: PTH100 - pathlib takes longer than the call

    def __str__(self) -> str:
        return f"unix://{self.path}"

    def check(self) -> None:
        """Raises CliError when no daemon can be reached there: CannotConnect when none listens."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
            probe.settimeout(5)
            try:
                probe.connect(self.path)
            except PermissionError:
                raise CliError(
                    f"permission denied while trying to connect to the swarmlet daemon socket at {self}: "
                    "run as root, or join the group that owns the socket"
                ) from None
            except OSError:
                raise self._cannot_connect() from None
        # systemd listens in the place of a daemon that has failed.
        if self._age_of(FAILURE_SUFFIX) is not None:
            raise self._cannot_connect()

    def _cannot_connect(self) -> CannotConnect:
        failure, _ = self.failure()
        reason = f"It has failed: {failure}" if failure else "Is the swarmlet daemon running?"
        return CannotConnect(f"Cannot connect to the swarmlet daemon at {self}. {reason}")

    def await_restart(self, timeout_seconds: float) -> None:
        """Checks that the daemon is reachable, and waits if it is restarting. Raises like `check`."""
        attempts, is_announced = _Attempts(timeout_seconds), not sys.stderr.isatty()
        while True:
            # Read first: a daemon removes the file when it listens.
            age = self._age_of(RESTARTING_SUFFIX)
            try:
                self.check()
                return
            except CannotConnect:
                has_failed = self._age_of(FAILURE_SUFFIX) is not None
                if age is None or age > RESTARTING_TIMEOUT_SECONDS or has_failed or not attempts.pause():
                    raise
            if not is_announced:
                is_announced = True
                print("Waiting for the swarmlet daemon to start ...", file=sys.stderr)

    def failure(self) -> tuple[str, float]:
        """The error that ended the daemon, and how many seconds ago; empty if it has not failed."""
        try:
            with open(self.path + FAILURE_SUFFIX, errors="replace") as note:  # noqa: PTH123
                return note.read(), self._age_of(FAILURE_SUFFIX) or 0.0
        except OSError:
            return "", 0.0

    def _age_of(self, suffix: str) -> float | None:
        """Returns the age in seconds of a file beside the socket; None if there is none."""
        try:
            return time.time() - os.stat(self.path + suffix).st_mtime  # noqa: PTH116
        except OSError:
            return None


class Client:
    """A synchronous client of the daemon's API. `control` and `local` are the stubs, for streams.

    There is nothing to close: connections end with their call, or with the command.
    """

    def __init__(
        self,
        host: str,
        timeout_seconds: float,
        *,
        is_patient: bool,
        stale: bool,
        answer_bytes_max: int | None,
        context: str = "",
    ) -> None:
        """Waits until the daemon is reachable. `GlobalOptions` describes the arguments.

        Raises CannotConnect when no daemon listens or is starting.
        """
        self._address: Address | Managers
        if host.startswith("ssh://"):
            self._address = managers.Managers(host, context)
            channel = BlockingChannel(self._address.dial, answer_bytes_max=answer_bytes_max)
        else:
            self._address = Address.parse(host)
            channel = BlockingChannel(self._address.path, answer_bytes_max=answer_bytes_max)
        self._address.await_restart(timeout_seconds)
        self.timeout_seconds = timeout_seconds
        self.work_id = ""
        """The command record that this client's changes belong to, if any: see `client.work`."""
        self.accepts_managers = False
        """Whether writes skip `refuse_old_managers`: it has passed, or the command is a way out."""
        self._is_patient = is_patient
        self._is_stale = stale
        services = control_pb2.DESCRIPTOR.services_by_name
        # The generated stubs only give the types: importing them, with gRPC, takes longer than the command.
        self.control = cast(
            "ControlStub", _ControlStub(channel, services["Control"], self.refuse_old_managers)
        )
        self.local = cast("LocalSwarmStub", Stub(channel, services["LocalSwarm"]))

    @property
    def remote(self) -> Destination | None:
        """The host that the last call went to, if that was through ssh."""
        return None if isinstance(self._address, Address) else self._address.current

    @property
    def managers(self) -> Managers | None:
        """The ssh connector to the managers; None for a local socket."""
        return None if isinstance(self._address, Address) else self._address

    def get[Object: Message](self, kind: type[Object], reference: str | None = None) -> Object:
        """The object with that name or id, or the only one: `get(pb.Cluster)`. Raises DaemonError."""
        name = kind.DESCRIPTOR.name
        fields: dict[str, Any] = {} if reference is None else {"reference": reference}
        if name == "Node":
            fields["skips_former"] = True
        stored_object: Object = getattr(
            self._send_request(self.read, _GET_RPCS[name], **fields), name.lower()
        )
        return stored_object

    def only_node(self, reference: str) -> Node:
        """Returns the node with that name or id, for a removal.

        Unlike `get`, it counts former nodes, so the name of a host that has rejoined is ambiguous.
        """
        return self.read(self.control.GetNode, control_pb2.GetNodeRequest(reference=reference)).node

    def find[Object: Message](self, kind: type[Object], *filters: Filter, **fields: bool) -> Sequence[Object]:
        """The objects of a kind that pass all filters. Raises DaemonError."""
        name = kind.DESCRIPTOR.name
        response = self._send_request(self.read, _LIST_RPCS[name], filters=filters, **fields)
        stored_objects: Sequence[Object] = getattr(response, f"{name.lower()}s")
        return stored_objects

    def create(self, spec: Message, **fields: bool) -> Any:
        """Creates what a spec describes, and returns the response. Raises CliError."""
        name = spec.DESCRIPTOR.name.removesuffix("Spec")
        return self._send_request(self.write, _CREATE_RPCS[name], spec=spec, **fields)

    def update[Object: Message](
        self,
        kind: type[Object],
        reference: str | None,
        edit: Callable[[Object], object] = lambda _: None,
        **fields: Any,
    ) -> Any:
        """Reads an object, lets `edit` change it, and writes its spec back; returns the response.

        Does all of that again if another write came in between. Raises CliError.
        """
        name = kind.DESCRIPTOR.name
        attempts = _Attempts(self.timeout_seconds)
        while True:
            current: Any = self.get(kind, reference)
            edit(current)
            if reference is not None:
                fields[f"{name.lower()}_id"] = current.id
            version = current.version.index
            try:
                return self._send_request(
                    self.write, _UPDATE_RPCS[name], version=version, spec=current.spec, **fields
                )
            except DaemonError as error:
                if error.code is not StatusCode.ABORTED or not attempts.pause():
                    raise

    def remove(self, kind: type[Message], object_id: str, **fields: bool) -> Any:
        """Removes an object, and returns the response. Raises CliError."""
        name = kind.DESCRIPTOR.name
        return self._send_request(
            self.write, _REMOVE_RPCS[name], **{f"{name.lower()}_id": object_id}, **fields
        )

    def _send_request(self, send: Callable[..., Any], method: str, **fields: Any) -> Any:
        """Builds the request of the named control method, and passes it to `send`: `read` or `write`."""
        return send(getattr(self.control, method), getattr(control_pb2, f"{method}Request")(**fields))

    def read[Response](self, method: Callable[..., Response], request: Message) -> Response:
        """Makes a read-only call, with retries, and returns the response. Raises DaemonError."""
        return self._call_with_retries(self._with_stale_flag(method), request)

    def write[Response](self, method: Callable[..., Response], request: Repeatable) -> Response:
        """Makes a change exactly once, however often the call is repeated. Raises CliError."""
        self._refuse_stale_change()
        self.refuse_old_managers()
        request.operation_id = os.urandom(16).hex()
        if self.work_id and hasattr(request, "work_id"):
            request.work_id = self.work_id
        return self._call_with_retries(method, request, is_write=True)

    def once[Response](
        self, method: Callable[..., Response], request: Request, least_seconds: float = 0
    ) -> Response:
        """Makes a call that must not be retried, with a timeout of at least `least_seconds`.

        Raises CliError.
        """
        self._refuse_stale_change()
        try:
            return method(request, timeout=max(least_seconds, self.timeout_seconds))
        except CallFailed as error:
            raise self.explain(error) from None

    def stream(
        self,
        method: Callable[..., Any],
        send_request: Callable[[], Request],
        *,
        may_repeat: Callable[[], bool] = lambda: True,
        may_be_stale: bool = False,
    ) -> Stream:
        """Iterates over the responses to `send_request()`; if their manager is lost, asks another one again.

        `may_be_stale` is for data that every manager has itself. Iterating raises CliError, also when
        nothing has answered within the user's timeout.
        """
        if not may_be_stale:
            self.need_leader()
        return Stream(self, self._with_stale_flag(method), send_request, may_repeat)

    def need_leader(self) -> None:
        """Raises CliError if `--stale` is given. For requests to nodes, which only the leader can pass on."""
        if self._is_stale:
            raise CliError("--stale shows what this manager knows; only the leader can ask the nodes")

    def refuse_old_managers(self) -> None:
        """Raises CliError if a manager is too old: it would ignore what it does not know of a request."""
        if self.accepts_managers:
            return
        request = control_pb2.ListNodesRequest(filters=[pb.Filter(key="role", values=["manager"])])
        if managers := list(filter(runs_too_old, self.read(self.control.ListNodes, request).nodes)):
            # A manager that has just been upgraded may not have stored its new version yet.
            daemon = self.read(self.local.Info, control_pb2.SwarmInfoRequest())
            managers = [node for node in managers if node.id != daemon.node_id or is_too_old(daemon.version)]
        if managers:
            raise CliError(f"{describe_too_old(managers)} {WAY_FORWARD} Nothing was changed.")
        self.accepts_managers = True

    def _refuse_stale_change(self) -> None:
        if self._is_stale:
            raise CliError("--stale is only for commands that read; this one makes a change")

    def _with_stale_flag[Response](self, method: Callable[..., Response]) -> Callable[..., Response]:
        """The method, with the metadata that `--stale` asks for."""
        return partial(method, metadata=((STALE_METADATA, "1"),)) if self._is_stale else method

    def _call_with_retries[Response](
        self, method: Callable[..., Response], request: Message | Repeatable, *, is_write: bool = False
    ) -> Response:
        timed_out_write: CallFailed | None = None
        attempts = _Attempts(self.timeout_seconds)
        while True:
            remaining_seconds = attempts.deadline - time.monotonic()
            try:
                return method(request, timeout=max(0.001, min(remaining_seconds, ATTEMPT_TIMEOUT_SECONDS)))
            except CallFailed as error:
                if error.code() not in _RETRYABLE_CODES:
                    raise self.explain(error, is_write=is_write) from None
                if is_write and error.code() is StatusCode.DEADLINE_EXCEEDED:
                    # This attempt may have made the change, even if a later one did not.
                    timed_out_write = error
                if self.is_permanent(error) or not attempts.pause():
                    raise self.explain(timed_out_write or error, is_write=is_write) from None

    def is_permanent(self, error: CallFailed) -> bool:
        """Whether to stop retrying: the majority or the daemon is lost, and the user set no timeout."""
        trailers: Any = error.trailing_metadata() or ()
        is_lost = any(key == MAJORITY_LOST_TRAILER for key, _ in trailers)
        _, failed_seconds_ago = self._address.failure()
        return (is_lost or failed_seconds_ago > RESTART_SECONDS) and not self._is_patient

    def explain(self, error: CallFailed, *, is_write: bool = True) -> CliError:
        """The error that tells the user why a call failed."""
        if error.code() is StatusCode.UNAVAILABLE or self._address.failure()[0]:
            try:
                self._address.check()
            except CliError as unreachable:
                return unreachable
        if error.code() is StatusCode.DEADLINE_EXCEEDED and error.details() == _GRPC_DEADLINE:
            hint = "the change may or may not have been made" if is_write else "try again"
            return DaemonError(f"no answer in time; {hint}", error.code())
        if error.code() is StatusCode.UNIMPLEMENTED:
            return DaemonError(TOO_OLD, error.code())
        trailers = dict(error.trailing_metadata() or ())
        error_type = NoMajority if MAJORITY_LOST_TRAILER in trailers else DaemonError
        if error.code() is StatusCode.NOT_FOUND:
            error_type = NotFound
        text = error.details() or error.code().name.lower().replace("_", " ")
        return error_type(text, error.code(), trailers.get(KIND_TRAILER, ""))


class _ControlStub(Stub):
    """Calls `before_write` when a stream that writes is asked for. Other writes pass `Client.write`."""

    def __init__(
        self, channel: BlockingChannel, service: ServiceDescriptor, before_write: Callable[[], None]
    ) -> None:
        super().__init__(channel, service)
        self._before_write = before_write

    def __getattr__(self, name: str) -> Callable[..., Any]:
        if name in _STREAMS_THAT_WRITE:
            self._before_write()
        return super().__getattr__(name)


class Stream:
    """An iterator of responses. `cancel` ends it, also from another thread."""

    def __init__(
        self,
        client: Client,
        method: Callable[..., Any],
        send_request: Callable[[], Request],
        may_repeat: Callable[[], bool],
    ) -> None:
        self._client = client
        self._method = method
        self._send_request = send_request
        self._may_repeat = may_repeat
        self._call: Any = None
        self._is_cancelled = False
        self._responses = self._read()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        return next(self._responses)

    def _read(self) -> Iterator[Any]:
        """Yields the responses, and repeats the request when the daemon or its leader is unavailable."""
        attempts = _Attempts(self._client.timeout_seconds)
        has_begun = False
        while not self._is_cancelled:
            requested_at = time.monotonic()
            try:
                # This connects, which fails while the daemon is unreachable.
                self._call = self._method(self._send_request())
                for response in self._call:
                    attempts, has_begun = _Attempts(self._client.timeout_seconds), True
                    yield response
                return
            except CallFailed as error:
                if self._is_cancelled:
                    return
                if time.monotonic() - requested_at > ATTEMPT_TIMEOUT_SECONDS:
                    # The stream was only idle until now, so the timeout starts again.
                    attempts = _Attempts(self._client.timeout_seconds)
                is_lost = error.code() is StatusCode.UNAVAILABLE and not self._client.is_permanent(error)
                if not is_lost or not self._may_repeat() or not attempts.pause():
                    reason = self._client.explain(error)
                    if has_begun and isinstance(reason, CannotConnect):
                        reason = CliError(f"connection lost: {reason}")
                    raise reason from None
            finally:
                if self._call is not None:
                    self._call.cancel()

    def cancel(self) -> None:
        self._is_cancelled = True
        if self._call is not None:
            self._call.cancel()


class _Attempts:
    """Exponential backoff between attempts, up to a deadline."""

    def __init__(self, seconds: float) -> None:
        self.deadline = time.monotonic() + seconds
        self._backoff = Backoff(PAUSE_SECONDS_FIRST, PAUSE_SECONDS_MAX)

    def pause(self) -> bool:
        """Waits before the next attempt; returns False at once when there is no time left for one."""
        seconds = self._backoff.next_seconds()
        if time.monotonic() + seconds > self.deadline:
            return False
        time.sleep(seconds)
        return True
