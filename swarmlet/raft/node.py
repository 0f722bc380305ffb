"""One manager's raft on the event loop: the driver, and `Consensus` for other packages.

The driver is the only user of `core`. It sleeps until something happens or the next heartbeat or election is
due, and syncs the journal once per round in a thread, so writes that arrive together share one sync.
Heartbeats and reads continue during a slow sync.
"""

import asyncio
import random
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from swarmlet.api import pb
from swarmlet.api.errors import (
    Conflict,
    NotLeader,
    SwarmletError,
    Unavailable,
    UnknownOutcome,
)
from swarmlet.raft.consensus import StateMachine
from swarmlet.raft.core import Core
from swarmlet.raft.directory import RaftFiles
from swarmlet.raft.membership import MembershipChanges
from swarmlet.raft.peers import PeerTransport
from swarmlet.raft.reachability import Reachability
from swarmlet.raft.snapshot_transfer import SnapshotManager, restore_at_once
from swarmlet.raft.state import DATA, LEADER, MEMBERSHIP, NOOP, Outcome, ProposalCallback, RaftSettings
from swarmlet.raft.syncwatch import SyncWatch
from swarmlet.raft.waiters import Waiters
from swarmlet.raft.worker import Worker
from swarmlet.util.histogram import Histogram

PROPOSALS_MAX = 10_000
INBOX_EVENTS_MAX = 256
"""If this many events wait for the next round, nothing more is read from the other managers."""
PROPOSE_TIMEOUT_SECONDS = 10.0
COMMIT_NOTE_SECONDS = 1.0
"""How stale the commit index on disk may be. It is read only after a restart."""
COMMIT_NOTE_SYNCS = 10
"""The same limit in sync durations of a slow disk: writes have to wait while the commit index is synced."""


class RaftStopped(SwarmletError):
    """This manager no longer takes part: its disk failed or its state cannot be trusted."""


def bootstrap(files: RaftFiles, member: pb.RaftMember) -> None:
    """Writes the initial log of a new cluster, with `member` as its only manager."""
    change = pb.MembershipChange(action=pb.MembershipChange.ADD, member=member)
    files.journal.add(NOOP, 1, 0)
    files.journal.add(MEMBERSHIP + change.SerializeToString(), 2, 1)
    files.journal.setCurrentTerm(1, None)
    files.journal.commit_index = 2
    files.journal.sync()


class RaftNode:
    """Runs one manager's Raft protocol on the event loop. Implements `consensus.Consensus`."""

    def __init__(
        self,
        *,
        node_id: str,
        files: RaftFiles,
        machine: StateMachine,
        transport: PeerTransport,
        settings: RaftSettings,
        rng: random.Random,
        address: str = "",
        new_worker: Callable[[str], Worker] = Worker,
    ) -> None:
        """`address` is where the others reach this manager now; empty: at the address in the log.

        `new_worker` makes a thread of this name for blocking calls; a simulation gives its own.
        """
        self.node_id = node_id
        self.commit_seconds = Histogram()
        """The time from proposing a write on this manager until it is applied here."""
        self.sync_seconds = Histogram()
        """How long it takes to sync additions to the log to disk."""
        self._files = files
        self._machine = machine
        self._transport = transport
        self._inbox: deque[Callable[[], None]] = deque()
        self._inbox_taken: asyncio.Future[None] | None = None
        self._held: list[tuple[str, pb.RaftMessage]] = []
        self._proposals: deque[tuple[bytes, ProposalCallback]] = deque()
        self._loop = asyncio.get_running_loop()
        self._end: asyncio.Future[None] | None = None
        self._is_due = True
        self._is_scheduled = False
        self._is_syncing = False
        self._alarm: asyncio.TimerHandle | None = None
        self._alarm_at = float("inf")
        self._commit_note_due = float("-inf")
        self._handing_over = 0
        self._failure: Exception | None = None
        self._is_stopped = False
        if (snapshot := files.snapshot_file.open()) is not None:
            restore_at_once(machine, snapshot)
        # Three threads: the journal and a manager that is behind must not wait for a large snapshot.
        self._workers = [new_worker(name) for name in ("raft-journal", "raft-snapshot", "raft-transfer")]
        journal_thread, files_thread, transfer_thread = self._workers
        self._begin_sync = journal_thread.begin
        self._snapshot_manager = SnapshotManager(
            files=files,
            machine=machine,
            settings=settings,
            files_thread=files_thread,
            transfer_thread=transfer_thread,
            on_core=self._on_core,
        )
        self.core = Core(
            node_id=node_id,
            journal=files.journal,
            snapshot=files.snapshot,
            machine=machine,
            settings=settings,
            rng=rng,
            send=self._queue_message,
            carrier=self._snapshot_manager,
        )
        self._snapshot_manager.core = self.core
        self.core.reached_at = address
        self._settings = self._defaults = settings
        self._sync_watch = SyncWatch(settings.heartbeat_seconds, clock=self.core.now, tick=self._during_sync)
        self._peers: Mapping[str, str] = {}
        self._waiters = Waiters(self.core)
        self._changes = MembershipChanges(
            barrier=self.barrier,
            core=self.core,
            propose=self._propose,
            on_core=self._on_core,
            check_leads=self._check_leads,
        )
        self._contact = Reachability(silence_seconds=2 * settings.election_seconds_max)

    def configure(self, config: pb.RaftConfig) -> None:
        """Applies the cluster's Raft configuration on top of this manager's initial settings."""
        self._settings = self._defaults.tuned(config)
        self.core.configure(self._settings)
        self._sync_watch.seconds = self._settings.heartbeat_seconds

    @property
    def is_leader(self) -> bool:
        return self.core.leads and not self._is_stopped

    @property
    def term(self) -> int:
        return self.core.term

    @property
    def log_entries(self) -> int:
        return len(self._files.journal)

    @property
    def log_bytes(self) -> int:
        """The size of the journal on disk."""
        return self._files.journal.held_bytes

    @property
    def leader(self) -> pb.RaftMember | None:
        leader_id = self.core.leader_id
        if leader_id is None:
            return None
        address = self.core.members.get(leader_id) or self.core.peers.get(leader_id, "")
        # A leader that is no member by this log may be known here before its address is.
        is_found = address or leader_id == self.node_id
        return pb.RaftMember(node_id=leader_id, address=address) if is_found else None

    def other_leader_address(self) -> str:
        """Returns the leader's address; empty if there is no leader, or this manager leads."""
        leader = self.leader
        return leader.address if leader is not None and leader.node_id != self.node_id else ""

    @property
    def members(self) -> Sequence[pb.RaftMember]:
        return [
            pb.RaftMember(node_id=node_id, address=address) for node_id, address in self.core.members.items()
        ]

    def peer_addresses(self) -> Sequence[str]:
        """Returns the addresses of the managers that this one keeps connections to, the leader's first."""
        peers = dict(self.core.peers)
        leader = peers.pop(self.core.leader_id or "", "")
        return [leader, *peers.values()] if leader else [*peers.values()]

    def superseded(self, generation: int) -> None:
        """Ends `run` if this manager's group is older than `generation`.

        Call it when the leader of that group says that this node is not one of its managers.
        """
        self._on_core(lambda: self.core.observe_generation(generation))

    def may_vote(self, node_id: str) -> bool:
        return node_id in self.core.members or node_id in self._changes.joining_ids

    def reachable(self) -> frozenset[str]:
        return self.core.answering() if self.core.state == LEADER else frozenset()

    async def probe(self, managers: frozenset[str]) -> frozenset[str]:
        return await self._changes.probe(managers)

    def unreachable(self) -> Mapping[str, float]:
        self._contact.silence_seconds = 2 * self.core.election_seconds_max
        return self._contact.unreachable({*self.core.members} - {self.node_id}, self.core.now())

    @property
    def leaderless_seconds(self) -> float:
        return self._contact.leaderless_seconds(self.core.now())

    @property
    def missing_entries(self) -> int:
        return self.core.missing_entries

    def conditions(self) -> pb.RaftConditions:
        report = self.core.conditions.report(self.core.now())
        report.configured_timeout_seconds = self._settings.election_seconds_max
        report.timeout_seconds = self.core.election_seconds_max
        self._contact.silence_seconds = 2 * self.core.election_seconds_max
        leader, followers = self._contact.leader_of_others(self.core.now())
        if leader != self.node_id:
            report.unreachable_leader_id, report.follower_ids[:] = leader, followers
        report.refusals.extend(self._contact.refusals(self.core.members))
        return report

    @contextmanager
    def bulk_transfer(self) -> Iterator[None]:
        """Lengthens the election timeout of all managers while bulk data passes through this one."""
        self.core.transfers += 1
        try:
            yield
        finally:
            self.core.transfers -= 1

    async def propose(self, data: bytes) -> object:
        return await self._propose(DATA + data)

    async def barrier(self) -> None:
        self._check_leads()
        self._wake()
        try:
            # A leader that no majority answers steps down before, which ends the wait.
            async with asyncio.timeout(max(PROPOSE_TIMEOUT_SECONDS, self.core.election_seconds_max)):
                await self._waiters.read()
        except TimeoutError:
            raise Unavailable("a majority of the managers does not answer") from None

    async def leadership(self, change_count: int) -> int:
        return await self._waiters.leadership(change_count)

    async def wait_applied(self, index: int) -> None:
        """Waits until the entry at `index` is applied here.

        Raises Unavailable if this manager stops before.
        """
        await self._waiters.applied(index)

    async def reseal(self) -> None:
        """Seals everything on disk with the ring's current key; returns when no older one is needed.

        A crash meanwhile leaves files that the current and the older keys open.
        Raises OSError when the disk fails, Unavailable when this manager stops before.
        """
        await self._snapshot_manager.reseal(self._waiters.next_round)

    async def add_member(self, member: pb.RaftMember) -> None:
        """Brings a manager up to date, then lets it vote. Leader only; repeating it is safe.

        A member that is known gets the new address. Changes of several managers wait for
        each other. Raises NotLeader, or Unavailable when the manager could not be reached
        or did not catch up.
        """
        await self._changes.add(member)

    async def remove_member(self, node_id: str) -> None:
        """Takes a manager's vote away. Leader only; repeating it is safe.

        Raises FailedPrecondition for the leader itself, and when the members that would
        be left could not agree on anything, as too few of them answer.
        """
        await self._changes.remove(node_id)

    async def transfer_leadership(self, target: str) -> bool:
        """Transfers the leadership to `target`; True once this manager no longer leads.

        New writes wait meanwhile, or no target would ever be up to date under load.
        False after one election timeout and the target's syncs; raises Unavailable when this manager stops.
        """
        if target not in self.core.members or target == self.node_id:
            return False
        self._handing_over += 1
        # The target may have to finish a sync, sync the last entries, and then its candidacy.
        sync_seconds = self.core.conditions.sync_seconds(target, self.core.now())
        try:
            async with asyncio.timeout(self.core.election_seconds_max + min(3 * sync_seconds, 10.0)):
                requested = False
                while self.core.state == LEADER:
                    if not requested and self.core.transfer_leadership(target):
                        requested = True
                        self._wake()
                    await self._waiters.next_round()
                return requested
        except TimeoutError:
            return False
        finally:
            self._handing_over -= 1
            self._wake()

    def on_message(self, peer: str, message: pb.RaftMessage) -> asyncio.Future[None] | None:
        """Handles or queues a peer's message. Returns a future to wait for if the inbox is full."""
        self._contact.record_contact(peer, self.core.now())
        if (reply := message.vote_reply).pre_vote:
            self._contact.record_leader_of(
                peer, "" if reply.granted else reply.leader.node_id, self.core.now()
            )
        if message.HasField("sync"):
            self.core.conditions.record_sync(peer, message.sync.number, message.sync.seconds, self.core.now())
        elif self._is_syncing and self.core.is_reply_to_leader(message):
            self.core.receive(peer, message)
        elif self._is_idle and self.core.is_response_only(message):
            # No caller waits for it, and a round would cost more than handling it at once.
            self.core.receive(peer, message)
            if self.core.has_backlog:
                self._wake()
        else:
            if self._is_syncing:
                self.core.receive_during_sync(peer, message)
            self._on_core(lambda: self.core.receive(peer, message))
        if len(self._inbox) < INBOX_EVENTS_MAX:
            return None
        if self._inbox_taken is None:
            self._inbox_taken = self._loop.create_future()
        return self._inbox_taken

    def on_connected(self, peer: str) -> None:
        self._contact.connected(peer, self.core.now())
        self._on_core(lambda: self.core.peer_connected(peer))

    def on_attempt(self, peer: str, refusal: pb.PeerRefusal | None) -> None:
        self._contact.record_refusal(peer, refusal)

    def on_disconnected(self, peer: str, *, timed_out: bool = False) -> None:
        self._contact.disconnected(peer, self.core.now())
        self._on_core(lambda: self.core.peer_disconnected(peer, timed_out=timed_out))

    async def run(self) -> None:
        """Takes part in the group until cancelled or removed. Raises RaftStopped on a fatal error."""
        self._update_peers()
        self._end = self._loop.create_future()
        self._wake()
        try:
            await self._end
        except Exception as error:
            self._failure = error
            disk_error = error.strerror if isinstance(error, OSError) else None
            reason = f"this manager cannot write its log: {disk_error}" if disk_error else error
            raise RaftStopped(f"raft stopped: {reason}") from error
        finally:
            await self._shut_down()

    async def close(self) -> None:
        """Closes files and ends threads. `run` does so at its end, so this is for a node that never ran."""
        if not self._is_stopped:
            await self._shut_down()

    @property
    def _is_idle(self) -> bool:
        """Whether no protocol round is running or scheduled, and no caller waits for one."""
        return not (self._is_scheduled or self._is_syncing or self._inbox or self._waiters)

    def _wake(self) -> None:
        """Schedules a round, which handles all events that arrive before it begins."""
        self._is_due = True
        if not (self._is_scheduled or self._is_syncing):
            self._is_scheduled = True
            self._loop.call_soon(self._begin_round)

    def _begin_round(self) -> None:
        """Handles queued events and proposals, replicates, and starts a sync if the journal changed."""
        self._is_scheduled = False
        if self._is_syncing or self._end is None or self._end.done():
            return
        self._is_due = False
        try:
            inbox, self._inbox = self._inbox, deque()
            if self._inbox_taken is not None:
                self._inbox_taken.set_result(None)
                self._inbox_taken = None
            for event in inbox:
                event()
            journal = self._files.journal
            if not journal.dirty:
                # Callers whose writes were confirmed are answered before new writes need a sync.
                self.core.advance()
            if self._proposals and not (self._handing_over and self.core.state == LEADER):
                self.core.take_proposals(self._proposals)
            self._note_commit()
            self.core.replicate()
            if journal.dirty:
                self._is_syncing = True
                self._sync_watch.sync_begins()
                self._begin_sync(self._sync, self._synced)
            else:
                self._release_messages()
                self._finish_round()
        except Exception as error:
            self._fail(error)

    def _sync(self) -> None:
        """Syncs the journal, and records how long that took. Runs in a thread."""
        began = time.perf_counter()
        self._files.journal.sync()
        self.sync_seconds.observe(time.perf_counter() - began)

    def _during_sync(self, number: int, seconds: float) -> None:
        """Sends heartbeats and completes reads while a slow sync is in progress."""
        try:
            self.core.tick_during_sync(number, seconds)
            if self.core.state != LEADER:
                # This only refuses them, so that their callers turn to the next leader.
                self.core.take_proposals(self._proposals)
            leader_id = self.core.leader_id
            self._contact.leader_is(leader_id, self.core.now())
            self._waiters.answer_reads((self.is_leader, leader_id, self.core.term), self._not_leader)
        except Exception as error:
            self._fail(error)

    def _synced(self, error: BaseException | None) -> None:
        """Completes the round after a sync: sends held messages, commits and applies. Stops on `error`."""
        self._is_syncing = False
        self._sync_watch.sync_ends()
        if self._end is None or self._end.done():
            return
        if error is not None:
            self._fail(error)
            return
        try:
            self._release_messages()
            self.core.advance()
            self._release_messages_if_synced()
            self._finish_round()
        except Exception as failure:
            self._fail(failure)

    def _finish_round(self) -> None:
        """Notifies waiters, starts snapshot work that is due, and schedules the next round."""
        self._update_peers()
        leader_id = self.core.leader_id
        self._contact.leader_is(leader_id, self.core.now())
        self._waiters.round_done((self.is_leader, leader_id, self.core.term), self._not_leader)
        self._snapshot_manager.start_due_work()
        assert self._end is not None
        if self.core.was_removed:
            self._end.set_result(None)
        elif self._is_due or self.core.has_backlog:
            self._wake()
        else:
            self._set_alarm()

    def _fail(self, error: BaseException) -> None:
        """Stops this Raft node: `run` raises the error."""
        assert self._end is not None
        if not self._end.done():
            self._end.set_exception(error)

    def _set_alarm(self, seconds_min: float = 0.0) -> None:
        """Sets the timer for the next round. An earlier timer is kept: it sets the next one."""
        due = self.core.deadline()
        if due < self._alarm_at:
            if self._alarm is not None:
                self._alarm.cancel()
            self._alarm = self._loop.call_later(max(seconds_min, due - self.core.now()), self._on_timer)
            self._alarm_at = due

    def _on_timer(self) -> None:
        self._alarm, self._alarm_at = None, float("inf")
        if self.core.deadline() <= self.core.now():
            self._wake()
        elif not (self._is_scheduled or self._is_syncing):
            # uvloop rounds to milliseconds: after a timer that came early, it would spin for the rest.
            self._set_alarm(seconds_min=0.001)

    def _note_commit(self) -> None:
        """Persists the commit index when the journal is written anyway, or after COMMIT_NOTE_SECONDS."""
        now = self.core.now()
        if self._files.journal.dirty or now >= self._commit_note_due:
            self._files.journal.note_commit()
            sync_seconds = self.core.conditions.sync_seconds(self.node_id, now)
            self._commit_note_due = now + max(COMMIT_NOTE_SECONDS, COMMIT_NOTE_SYNCS * sync_seconds)

    def _on_core(self, event: Callable[[], None]) -> None:
        """Queues a call for the next round, in which it may use the core."""
        self._inbox.append(event)
        self._wake()

    def _queue_message(self, peer: str, message: pb.RaftMessage, after_sync: bool) -> None:
        """Sends a message at once, or holds it until the journal is synced if `after_sync` is set."""
        if after_sync:
            self._held.append((peer, message))
        else:
            self._transport.send(peer, message)

    def _release_messages(self) -> None:
        """Sends the messages that were held for the journal sync."""
        held, self._held = self._held, []
        for peer, message in held:
            self._transport.send(peer, message)

    def _release_messages_if_synced(self) -> None:
        if self._held and not self._files.journal.dirty:
            self._release_messages()
        elif self._held:
            self._wake()

    def _update_peers(self) -> None:
        peers = dict(self.core.peers)
        if peers != self._peers:
            self._peers = peers
            self._transport.set_peers(peers)

    async def _propose(self, command: bytes) -> object:
        if self._is_stopped:
            raise Unavailable(f"this manager is stopping: {self._failure or 'it no longer takes part'}")
        self._check_leads()
        if len(self._proposals) >= PROPOSALS_MAX:
            raise Unavailable("too many writes are waiting for the managers")
        done: asyncio.Future[object] = self._loop.create_future()

        def finish(result: object, outcome: Outcome | None) -> None:
            if done.done():
                return
            if outcome is None:
                done.set_result(result)
            else:
                done.set_exception(self._error_of(outcome))

        self._proposals.append((command, finish))
        self._wake()
        timer = self._loop.call_later(PROPOSE_TIMEOUT_SECONDS, _time_out, done)
        began = time.perf_counter()
        try:
            result = await done
            self.commit_seconds.observe(time.perf_counter() - began)
            return result
        finally:
            timer.cancel()

    def _error_of(self, outcome: Outcome) -> SwarmletError:
        if outcome is Outcome.NOT_LEADER:
            return self._not_leader()
        if outcome is Outcome.DISCARDED:
            return Unavailable("the write was discarded in a change of leader")
        if outcome is Outcome.REFUSED:
            return Conflict("another change of the managers is under way")
        return UnknownOutcome("this manager lost the leadership while the write was under way")

    def _check_leads(self) -> None:
        if not self.is_leader:
            raise self._not_leader()

    def _not_leader(self) -> NotLeader:
        return NotLeader(self.other_leader_address())

    async def _shut_down(self) -> None:
        self._is_stopped = True
        if self._end is not None and not self._end.done():
            self._end.cancel()
        if self._alarm is not None:
            self._alarm.cancel()
        self._sync_watch.stop()
        for _, callback in self._proposals:
            callback(None, Outcome.NOT_LEADER)
        self._proposals.clear()
        self.core._resolve_all_unknown()
        self._waiters.stop()
        self._waiters.leadership_is((False, None, self.core.term))
        self._transport.set_peers({})
        await self._snapshot_manager.close()
        for worker in self._workers:
            # What is being written is finished before the files are closed.
            await worker.stop()
        self._snapshot_manager.discard_leftovers()
        self._files.journal.close()


def _time_out(done: asyncio.Future[object]) -> None:
    """Fails a pending proposal with UnknownOutcome."""
    if not done.done():
        done.set_exception(UnknownOutcome("the managers did not confirm the write in time"))
