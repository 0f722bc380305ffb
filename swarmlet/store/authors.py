"""Who makes a change. Whatever is written to the store within `acting_as` is recorded with that author.

    with acting_as(controller("follow-image")):
        await control.update_service(request)

It holds for the running task, and for tasks that it starts. `control.audit` sets it for the calls of
clients, and `manager.reconcile` for each controller. Calls that may be forwarded to the leader name their
author in their `CallOptions` instead.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from swarmlet.api import pb

USER: Final = "user"
"""The user of a local socket, as the kernel reports it."""
CERTIFICATE: Final = "certificate"
"""The certificate of a Docker client over TLS."""
TOKEN: Final = "token"
"""An access token of the dashboard."""
LINK: Final = "link"
"""A login link of the dashboard, named after the user who asked for it."""
TASK: Final = "task"
"""A task that has mounted Docker's socket."""
CONTAINER: Final = "container"
"""A container that is not a task and has mounted Docker's socket."""
CLIENTS: Final = frozenset({USER, CERTIFICATE, TOKEN, LINK, TASK, CONTAINER})
HOOK: Final = "hook"
"""A caller of a service's webhook, named by the hook's id."""
NODE: Final = "node"
"""A daemon that calls control on nobody's behalf."""
CONTROLLER: Final = "controller"

_author: ContextVar[pb.Author | None] = ContextVar("author", default=None)


def controller(name: str) -> pb.Author:
    """Returns the author for changes made by the named controller."""
    return pb.Author(kind=CONTROLLER, name=name)


@contextmanager
def acting_as(author: pb.Author | None) -> Iterator[None]:
    """Records `author` for the changes made in the block.

    Do not use it around a `yield`: a generator runs in the context of whoever asks for its next value.
    """
    token = _author.set(author)
    try:
        yield
    finally:
        _author.reset(token)


def current_author() -> pb.Author:
    """Returns the author of the present changes.

    Outside `acting_as` it is the swarm itself, which for example marks nodes as down.
    """
    return _author.get() or _SWARM


_SWARM: Final = controller("swarm")
