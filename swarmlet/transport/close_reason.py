"""Encodes and decodes the reason for which an agent's session is closed."""

import grpc

from swarmlet.api import pb
from swarmlet.api.errors import NotLeader, SwarmletError, Unavailable, from_code

_CODES = {code.value[0]: code for code in grpc.StatusCode}


class SessionEnded(Unavailable):
    """The manager has ended the session, and nothing went wrong."""

    def __init__(self, message: str = "the manager ended the session") -> None:
        super().__init__(message)


def encode_close_reason(reason: SwarmletError) -> bytes:
    """Serializes the reason for a session's end as a ManagerMessage."""
    end = pb.SessionEnd(
        code=reason.code.value[0], message=reason.message, is_orderly=isinstance(reason, SessionEnded)
    )
    if isinstance(reason, NotLeader):
        end.leader_address = reason.leader_address
    return pb.ManagerMessage(end=end).SerializeToString()


def reason_of(end: pb.SessionEnd) -> SwarmletError:
    """Returns the error that a SessionEnd message encodes."""
    if end.HasField("leader_address"):
        return NotLeader(end.leader_address)
    if end.is_orderly:
        return SessionEnded(end.message)
    return from_code(_CODES.get(end.code, grpc.StatusCode.UNKNOWN), end.message)
