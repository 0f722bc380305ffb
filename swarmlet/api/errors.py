"""What can go wrong between a user and the cluster, as a small hierarchy.

Each has its gRPC code and its HTTP status. The text of an error is what the user sees: it says
what was wrong, where, and what to do.
"""

from typing import TYPE_CHECKING, ClassVar

from swarmlet.api.wire import TOO_OLD

if TYPE_CHECKING:
    import enum

    import grpc


class SwarmletError(Exception):
    """Base of every error that is meant for a user."""

    code_name: ClassVar[str] = "INTERNAL"
    """The gRPC status code, by name because commands do not import gRPC."""
    http_status: ClassVar[int] = 500
    kind: ClassVar[str] = ""
    """Sent beside the code, for a type that callers must tell from others with that code."""

    def __init_subclass__(cls, *, code_name: str = "", http_status: int = 0) -> None:
        """Sets the error's code and HTTP status. Without a code, it inherits those of its base."""
        if code_name:
            cls.code_name, cls.http_status = code_name, http_status

    @property
    def code(self) -> grpc.StatusCode:
        import grpc

        return grpc.StatusCode[self.code_name]

    @property
    def message(self) -> str:
        return str(self)


class InvalidArgument(SwarmletError, code_name="INVALID_ARGUMENT", http_status=400): ...


class NotFound(SwarmletError, code_name="NOT_FOUND", http_status=404): ...


class AlreadyExists(SwarmletError, code_name="ALREADY_EXISTS", http_status=409):
    """An object with this name or id exists already."""


class Conflict(SwarmletError, code_name="ABORTED", http_status=409):
    """The object changed since the caller read it; read it again and retry."""


class FailedPrecondition(SwarmletError, code_name="FAILED_PRECONDITION", http_status=400):
    """The state of the cluster or the object does not allow the request."""


class PermissionDenied(SwarmletError, code_name="PERMISSION_DENIED", http_status=403): ...


class Unauthenticated(SwarmletError, code_name="UNAUTHENTICATED", http_status=401): ...


class ResourceExhausted(SwarmletError, code_name="RESOURCE_EXHAUSTED", http_status=429):
    """Too many requests."""


class Unavailable(SwarmletError, code_name="UNAVAILABLE", http_status=503):
    """The request was not carried out; a later retry may succeed."""


class UnknownOutcome(SwarmletError, code_name="DEADLINE_EXCEEDED", http_status=504):
    """The request may or may not have taken effect; a retry with the same operation id is safe."""


class NotLeader(FailedPrecondition):
    """This manager does not lead. `leader_address` is empty while there is no leader."""

    def __init__(self, leader_address: str = "") -> None:
        super().__init__("this manager is not the leader")
        self.leader_address = leader_address


class TooOld(FailedPrecondition):
    """The daemon's version is too old to have the requested method."""

    kind = "too-old"


class Superseded(FailedPrecondition):
    """A newer command has replaced the command record that the request names."""

    kind = "overtaken"


class AmbiguousAddress(InvalidArgument):
    """The host has several addresses, and none was chosen to be advertised."""

    kind = "ambiguous-address"


_BY_CODE_NAME = {error.code_name: error for error in SwarmletError.__subclasses__()}
_BY_KIND: dict[str, type[SwarmletError]] = {
    error.kind: error for error in (TooOld, Superseded, AmbiguousAddress)
}


def from_code(code: enum.Enum, message: str, kind: str = "") -> SwarmletError:
    """The error that a peer raised, from what gRPC carried of it.

    gRPC itself also reports UNAVAILABLE when a connection broke during a call: the sender of a write
    then does not know whether it was done.
    """
    if code.name == "UNIMPLEMENTED":
        return TooOld(TOO_OLD)
    if kind in _BY_KIND:
        return _BY_KIND[kind](message)
    return _BY_CODE_NAME.get(code.name, SwarmletError)(message)


def innermost(error: BaseException) -> str:
    """The text of the first cause: what the operating system or a library reported."""
    while (inner := error.__cause__ or error.__context__) is not None:
        error = inner
    return str(error) or type(error).__name__
