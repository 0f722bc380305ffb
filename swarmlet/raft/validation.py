"""Validates a message from another manager before anything is done with it.

`core` checks every message. Managers are authenticated and trusted to keep to the protocol, but a defect,
or damage, in one of them must not bring down the others or get into their logs. So numbers that are too
large, entries that do not follow each other, and commands that could not be read after a restart are refused
here. `follower` checks for contradictions to this manager's own log.
"""

from google.protobuf.message import DecodeError

from swarmlet.api import pb
from swarmlet.raft.snapshot import Snapshot
from swarmlet.raft.state import MEMBERSHIP

TERM_LEAD_MAX = 1 << 32
"""How far ahead a term may be: at one election a second, that is more than a century."""
NUMBER_MAX = (1 << 62) - 1
"""The largest index or generation: far below the most that the journal's 64 bits can hold."""
SNAPSHOT_BYTES_MAX = 4 << 30
NAME_LENGTH_MAX = 256
"""The longest node id or address."""
FIRST_INDEX_CHECKED = 2
"""No manager lacks the first entry: every log begins with it."""


def message_error(message: pb.RaftMessage, own_term: int) -> str | None:
    """What is wrong with a message from any sender; None when nothing is."""
    if message.term > own_term + TERM_LEAD_MAX:
        return f"term {message.term} is too far ahead of {own_term}"
    if len(message.sender_address) > NAME_LENGTH_MAX:
        return "its address is too long"
    match message.WhichOneof("message"):
        case None:
            return "this version does not know its type"
        case "append_entries":
            return _append_error(message.append_entries, message.term)
        case "append_reply" if message.append_reply.reset:
            next_index = message.append_reply.next_index
            return "it asks for the beginning of the log" if next_index < FIRST_INDEX_CHECKED else None
        case "snapshot_chunk":
            chunk = message.snapshot_chunk
            if chunk.last_index > NUMBER_MAX or chunk.last_term > message.term:
                return "its snapshot ends at an impossible index or term"
            if chunk.offset + len(chunk.data) > SNAPSHOT_BYTES_MAX:
                return f"its snapshot is larger than {SNAPSHOT_BYTES_MAX} bytes"
        case "vote_reply" if not _is_valid_member(message.vote_reply.leader, may_be_absent=True):
            return "the leader that it names is invalid"
    return None


def snapshot_error(snapshot: Snapshot, last_index: int, last_term: int) -> str | None:
    """What is wrong with a snapshot that was announced to end at this entry; None when nothing is."""
    if (snapshot.last_index, snapshot.last_term) != (last_index, last_term):
        return f"it ends at entry {snapshot.last_index}, but {last_index} was announced"
    if not snapshot.members or not all(_is_valid_member(member) for member in snapshot.members):
        return "its list of members is invalid"
    return "the generation of its group is invalid" if snapshot.generation > NUMBER_MAX else None


def _append_error(append: pb.AppendEntries, term: int) -> str | None:
    """What is wrong with the indices, terms or commands of an append; None when nothing is."""
    index, entry_term = append.prev_index, append.prev_term
    if index + len(append.entries) > NUMBER_MAX:
        return "its entries have impossible indices"
    for entry in append.entries:
        if entry.index != index + 1:
            return f"entry {entry.index} follows entry {index}"
        if entry.term < entry_term:
            return f"entry {entry.index} has term {entry.term}, the one before it {entry_term}"
        if not _is_valid_command(entry.command):
            return f"entry {entry.index} has an invalid command"
        index, entry_term = entry.index, entry.term
    return f"its last entry has term {entry_term}, the message {term}" if entry_term > term else None


def _is_valid_command(command: bytes) -> bool:
    if command[:1] != MEMBERSHIP:
        return bool(command)
    try:
        change = pb.MembershipChange.FromString(command[1:])
    except DecodeError:
        return False
    is_known = change.action in pb.MembershipChange.Action.values()
    return is_known and _is_valid_member(change.member) and change.generation <= NUMBER_MAX


def _is_valid_member(member: pb.RaftMember, *, may_be_absent: bool = False) -> bool:
    is_short = len(member.node_id) <= NAME_LENGTH_MAX and len(member.address) <= NAME_LENGTH_MAX
    return is_short and (bool(member.node_id) or may_be_absent)
