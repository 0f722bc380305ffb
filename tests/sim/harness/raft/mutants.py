"""Mutants of the protocol, each without one of its corrections: they show that the tests can fail.

Each is a context manager that replaces the corrected method by what PySyncObj, or a
plain reading of Raft, would do.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from unittest import mock

from swarmlet.api import pb
from swarmlet.raft import core as core_module
from swarmlet.raft import snapshot as snapshot_module
from swarmlet.raft.core import Core
from swarmlet.raft.membership import MembershipChanges
from swarmlet.raft.node import RaftNode
from swarmlet.raft.state import LEADER, IncomingSnapshot, Outcome
from swarmlet.raft.waiters import Waiters
from swarmlet.raft.wal import Entry
from tests.sim.harness.world.disks import DiskJournal


@contextmanager
def _patch_methods(owner: object, **methods: Callable[..., object]) -> Iterator[None]:
    with ExitStack() as stack:
        for name, method in methods.items():
            stack.enter_context(mock.patch.object(owner, name, method))
        yield


def late_acks_count_backwards() -> object:
    """An ack sets nextIndex to what it says, and a follower drops all behind what it is sent."""

    def on_append_reply(core: Core, sender: str, reply: pb.AppendReply) -> None:
        node = sender
        if core.state != LEADER or node not in core.match_index:
            return
        core._record_response(sender, reply.round)
        core._flights.pop(sender, None)
        core.next_index[node] = reply.next_index
        if reply.success:
            core.match_index[node] = reply.next_index - 1
        core._replicate_now = True

    def on_append(core: Core, sender: str, append: pb.AppendEntries) -> None:
        entries: list[Entry] = [(e.command, e.index, e.term) for e in append.entries]
        own = core._entry(append.prev_index)
        if own is None or own[2] != append.prev_term:
            core._reject(sender, append, own)
            return
        if append.prev_index < core.last_index and entries:
            core._journal.truncate_from(append.prev_index + 1)
        for entry in entries:
            core._append(entry)
        last = append.prev_index + len(entries)
        core._set_commit(max(core.commit_index, min(append.commit_index, last)))
        core._send(sender, append_reply=pb.AppendReply(success=True, next_index=last + 1, round=append.round))

    return _patch_methods(Core, _on_append_reply=on_append_reply, _on_append=on_append)


def acks_without_a_term() -> object:
    receive = Core.receive

    def receive_any(core: Core, sender: str, message: pb.RaftMessage) -> None:
        if message.HasField("append_reply"):
            message.term = core.term
        receive(core, sender, message)

    return _patch_methods(Core, receive=receive_any)


def commits_run_ahead() -> object:
    """The leader's commit index is taken for whatever is in the own log."""
    on_append = Core._on_append

    def commit_all(core: Core, sender: str, append: pb.AppendEntries) -> None:
        on_append(core, sender, append)
        core._set_commit(max(core.commit_index, min(append.commit_index, core.last_index)))

    return _patch_methods(Core, _on_append=commit_all)


def rejections_without_a_hint() -> object:
    def reject(core: Core, sender: str, append: pb.AppendEntries, own: Entry | None) -> None:
        core._send(
            sender,
            append_reply=pb.AppendReply(reset=True, next_index=core.last_index + 1, round=append.round),
        )

    return _patch_methods(Core, _reject=reject)


def many_membership_changes_at_once() -> object:
    return _patch_methods(Core, _may_change_membership=lambda core, command: True)


def callers_forgotten() -> object:
    return _patch_methods(Core, _resolve_all_unknown=lambda core: core._waiting.clear())


def callers_told_that_it_was_not_done() -> object:
    def refuse_all(core: Core) -> None:
        waiting, core._waiting = core._waiting, {}
        for _, callback in waiting.values():
            callback(None, Outcome.NOT_LEADER)

    return _patch_methods(Core, _resolve_all_unknown=refuse_all)


def callers_known_by_index_alone() -> object:
    """Proposals survive a lost leadership, and get the result of whatever is applied at their index."""

    def apply(core: Core) -> None:
        while core.applied_index < core.commit_index:
            index = core.applied_index + 1
            entry = core._entry(index)
            assert entry is not None
            result = core._apply(entry)
            core.applied_index = index
            if index in core._waiting:
                core._waiting.pop(index)[1](result, None)

    return _patch_methods(Core, _resolve_all_unknown=lambda core: None, _apply_committed=apply)


def exceptions_of_the_state_machine_escape() -> object:
    def apply(core: Core, entry: Entry) -> object:
        return core._machine.apply(entry[1], entry[0][1:]) if entry[0][:1] == b"\x00" else None

    return _patch_methods(Core, _apply=apply)


@contextmanager
def snapshots_without_verification() -> Iterator[None]:
    """Parts are put together in whatever order they come, and no checksum is looked at."""

    def on_chunk(core: Core, sender: str, chunk: pb.SnapshotChunk) -> None:
        if core._incoming is None:
            core._incoming = IncomingSnapshot(chunk.last_index, chunk.last_term, sender)
        incoming = core._incoming
        incoming.size = chunk.offset
        core._snapshot_manager.write_part(incoming, chunk)

    def unverified(stream: Iterator[bytes], held: bytes, digest: object, source: str) -> Iterator[bytes]:
        yield (held + b"".join(stream))[:-32]

    with (
        _patch_methods(Core, _on_snapshot_chunk=on_chunk),
        mock.patch.object(snapshot_module, "_verified", unverified),
    ):
        yield


@contextmanager
def votes_counted_by_message() -> Iterator[None]:
    def on_vote_reply(core: Core, sender: str, term: int, reply: pb.VoteReply) -> None:
        if not reply.granted:
            return
        votes = core._pre_votes if reply.pre_vote else core._votes
        votes.add(f"vote {len(votes)}")
        if reply.pre_vote and core._pre_vote_term == term and len(votes) >= core._quorum():
            core._start_election()
        elif core.state == 1 and term == core.term and len(votes) >= core._quorum():
            core._lead()

    with _patch_methods(Core, _on_vote_reply=on_vote_reply):
        yield


def elections_without_pre_vote() -> object:
    return _patch_methods(
        Core, _campaign=lambda core: core._start_election(), _has_live_leader=lambda core: False
    )


def leaders_that_never_step_down() -> object:
    return _patch_methods(Core, _check_quorum=lambda core, now: None)


def entries_of_former_terms_committed_by_counting() -> object:
    def advance_commit(core: Core) -> None:
        match = core.match_index
        reached = int(core._majority_value(match, core.last_index, 0))
        if reached > core.commit_index:
            core._set_commit(reached)
            core._replicate_now = True

    return _patch_methods(Core, _advance_commit=advance_commit)


def votes_not_on_disk() -> object:
    def sync(journal: DiskJournal) -> None:
        journal._disk.entries = list(journal._entries)
        journal._disk.commit = journal._commit_noted
        journal._pending.clear()
        journal._must_rewrite = journal.term_pending = False

    return _patch_methods(DiskJournal, sync=sync)


def promises_sent_before_the_sync() -> object:
    def queue(node: RaftNode, peer: str, message: pb.RaftMessage, after_sync: bool) -> None:
        node._transport.send(peer, message)

    return _patch_methods(RaftNode, _queue_message=queue)


def reads_without_quorum_check() -> object:
    async def read(waiters: Waiters) -> None:
        return None

    return _patch_methods(Waiters, read=read)


def changes_of_members_stay_when_they_are_truncated() -> object:
    def truncate(core: Core, index: int) -> None:
        core._journal.truncate_from(index)

    return _patch_methods(Core, _truncate_from=truncate)


def addresses_only_from_the_log() -> object:
    return _patch_methods(Core, _note_contact=lambda core, sender, address: None)


def votes_of_anybody() -> object:
    def on_vote_reply(core: Core, sender: str, term: int, reply: pb.VoteReply) -> None:
        votes = core._pre_votes if reply.pre_vote else core._votes
        votes.add(sender)
        if len(votes) < core._quorum():
            return
        if reply.pre_vote:
            core._start_election()
        else:
            core._lead()

    return _patch_methods(Core, _on_vote_reply=on_vote_reply)


def elections_without_leader_stickiness() -> object:
    """A follower grants votes although it has a live leader."""
    return _patch_methods(Core, _has_live_leader=lambda core: False)


def groups_without_generations() -> object:
    return _patch_methods(Core, _is_stale_generation=lambda core, sender, generation: False)


def votes_despite_a_lost_log() -> object:
    def has_as_much(core: Core, last_term: int, last_index: int) -> bool:
        return (last_term, last_index) >= (core._journal[-1][2], core.last_index)

    return _patch_methods(Core, _is_log_up_to_date=has_as_much)


def entries_counted_before_they_are_on_disk() -> object:
    replicate = Core.replicate

    def replicate_and_count(core: Core) -> None:
        replicate(core)
        core.advance()

    return _patch_methods(Core, replicate=replicate_and_count)


def members_that_count_before_they_are_there() -> object:
    async def at_once(changes: MembershipChanges, member: pb.RaftMember) -> None:
        return None

    async def all_answer(changes: MembershipChanges, managers: frozenset[str]) -> frozenset[str]:
        return managers

    return _patch_methods(MembershipChanges, _catch_up=at_once, probe=all_answer)


def confirmations_believed_for_ever() -> object:
    """The leader never lowers a follower's match index, even if that follower has lost entries."""
    on_append_reply = Core._on_append_reply

    def on_reply(core: Core, sender: str, reply: pb.AppendReply) -> None:
        match = core.match_index
        before = match.get(sender, 0)
        on_append_reply(core, sender, reply)
        if sender in match:
            match[sender] = max(match[sender], before)
            core.next_index[sender] = max(core.next_index[sender], match[sender] + 1)

    return _patch_methods(Core, _on_append_reply=on_reply)


@contextmanager
def leaders_that_answer_at_once() -> Iterator[None]:
    """A new leader answers before it knows what its predecessors have committed."""
    with mock.patch.object(Core, "leads", property(lambda core: core.state == LEADER)):
        yield


def messages_without_validation() -> object:
    return mock.patch.object(core_module, "message_error", lambda message, own_term: None)
