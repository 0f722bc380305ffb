"""Lets commands call `swarmlet.stack`, whose functions are coroutines, over the daemon's socket."""

from collections.abc import Callable, Coroutine
from typing import Any, cast

from swarmlet.api import pb
from swarmlet.api.errors import from_code
from swarmlet.client.client import Client
from swarmlet.client.errors import DaemonError
lazy from swarmlet.stack.state import Cluster

_READS = ("get_", "list_", "preview_")


def result_of[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine without an event loop: all that it awaits here blocks, so it is never suspended."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a command has no event loop")


def cluster_of(client: Client) -> Cluster:
    """Adapts the client to `Cluster`, the async function through which `swarmlet.stack` calls the API."""

    async def call(operation: str, /, **fields: Any) -> Any:
        name = operation.title().replace("_", "")
        send: Callable[..., Any] = client.read if operation.startswith(_READS) else client.write
        try:
            return send(getattr(client.control, name), getattr(pb, f"{name}Request")(**fields))
        except DaemonError as error:
            # The codes of ttRPC have the names of gRPC's.
            raise from_code(cast(Any, error.code), str(error), error.kind) from None

    return call
