"""The client whose request is being served; `peers` finds out who that is."""

from contextvars import ContextVar

from swarmlet.api import pb

certificate_name: ContextVar[str | None] = ContextVar("certificate_name", default=None)
"""Set by `tls_listener` in a client's task. The tasks that serve its connection inherit it."""
client: ContextVar[pb.Author | None] = ContextVar("client", default=None)
"""Set in the task that serves a request which may change something."""
