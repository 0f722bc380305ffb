"""When a node runs its rounds, what its callers are told, and how long they wait."""

import errno
from dataclasses import replace
from unittest import mock

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import NotLeader, Unavailable, UnknownOutcome
from swarmlet.raft.node import RaftStopped, bootstrap
from swarmlet.raft.state import DATA, NOOP
from swarmlet.raft.waiters import Waiters
from tests.sim.harness.world.disks import Disk, DiskFiles
from tests.unit.raft.driven_node import (
    SETTINGS,
    built,
    confirms,
    confirms_no_entry,
    confirms_nothing,
    founded,
    leading,
    member,
    started,
)


@pytest.fixture
def leader():
    with leading() as n2:
        yield n2


@pytest.fixture
def follower():
    with started() as n2:
        yield n2


def count_rounds(n2):
    n2.core.replicate = mock.Mock(wraps=n2.core.replicate)
    return n2.core.replicate


def test_the_first_manager_begins_with_a_committed_log_that_names_only_itself():
    disk = Disk()
    files = DiskFiles(disk)

    bootstrap(files, member("n2"))

    assert Disk(disk.entries, disk.term, disk.vote, files.journal.commit_index) == founded("n2")


# ---- rounds


def test_nothing_is_handled_before_the_node_runs_or_after_it_has_stopped():
    with built() as n2:
        n2.hear_leader("n1", NOOP)
        assert n2.node.log_entries == 4

        n2.run()
        assert n2.node.log_entries == 5

        n2.running.cancel()
        n2.wait()
        n2.hear_leader("n1", NOOP)
        assert n2.node.log_entries == 5
        assert n2.peer_changes == [{"n1": "n1", "n3": "n3"}, {}]


def test_an_idle_leader_has_one_round_for_each_heartbeat(leader):
    rounds = count_rounds(leader)

    leader.wait(0.984375)
    assert rounds.call_count == len(leader.take("append_entries")) == 3
    leader.wait(0.015625)
    assert rounds.call_count == 4


def test_a_heartbeat_that_is_overdue_is_sent_at_once(leader):
    leader.loop.stand_still(0.375)

    leader.wait()

    assert len(leader.take("append_entries")) == 1


def test_simultaneous_events_are_handled_in_one_round(follower):
    rounds = count_rounds(follower)

    for _ in range(3):
        follower.node.on_connected("n1")
    follower.hear_leader("n1")

    assert rounds.call_count == 1


def test_a_follower_sleeps_until_its_leader_has_been_silent_for_the_timeout(follower):
    follower.wait(1.0)
    follower.hear_leader("n1")
    rounds = count_rounds(follower)

    follower.wait(1.484375)
    assert rounds.call_count == 0
    follower.wait(0.015625)
    assert len(follower.take("request_vote")) == 1


@pytest.mark.parametrize(("how", "requests"), [({}, 1), ({"timed_out": True}, 0)])
def test_only_a_connection_closed_by_the_leader_triggers_an_early_election(follower, how, requests):
    follower.hear_leader("n1")

    follower.node.on_disconnected("n1", **how)
    follower.wait(0.75)

    assert len(follower.take("request_vote")) == requests


def test_a_long_backlog_is_applied_without_a_pause(follower):
    follower.hear_leader("n1", *[DATA + b"x"] * 600, commit=604)

    assert len(follower.machine.operations) == 600


def test_a_new_raft_config_scales_the_initial_settings_not_the_current_ones(leader):
    leader.node.configure(pb.RaftConfig(heartbeat_tick=4))
    leader.node.configure(pb.RaftConfig(heartbeat_tick=2))

    leader.wait(2.0)

    assert len(leader.take("append_entries")) == 4
    assert leader.node.conditions().configured_timeout_seconds == 3.0


@pytest.mark.parametrize(("pause", "seconds"), [(0.0, 1.0), (0.125, 1.125)])
def test_the_commit_index_is_persisted_at_the_first_heartbeat_after_one_second(leader, pause, seconds):
    leader.wait(pause)
    leader.call(leader.node.propose(b"6"))

    leader.wait(seconds - 0.015625)
    assert leader.disk.commit == 5
    leader.wait(0.015625)
    assert leader.disk.commit == 6


def test_on_a_slow_disk_persisting_the_commit_index_waits_for_a_write_or_ten_sync_times(leader):
    leader.sync_seconds = 0.625
    leader.call(leader.node.propose(b"6"))
    leader.wait(0.75)
    leader.sync_seconds = 0.0

    leader.call(leader.node.propose(b"7"))

    leader.wait(4.984375)
    assert leader.disk.commit == 6
    leader.wait(0.015625)
    assert leader.disk.commit == 7


# ---- during a sync


def test_a_follower_confirms_entries_only_when_they_are_on_its_disk(follower):
    follower.sync_seconds = 0.125

    follower.hear_leader("n1", NOOP)
    follower.hear_leader("n1", NOOP)

    assert (follower.node.log_entries, follower.sent) == (5, [])
    follower.wait(0.125)
    assert [reply.next_index for reply in follower.take("append_reply")] == [6]
    follower.wait(0.125)
    assert [reply.next_index for reply in follower.take("append_reply")] == [7]


def test_a_follower_answers_heartbeats_while_it_waits_for_its_disk(follower):
    follower.sync_seconds = 1.0
    follower.hear_leader("n1", NOOP, round_=7)

    follower.hear_leader("n1", round_=8)
    follower.wait(0.25)

    assert follower.take("append_reply")[-1] == pb.AppendReply(round=8)


def test_an_election_that_became_due_during_a_sync_begins_at_its_end(follower):
    follower.sync_seconds = 2.0
    follower.hear_leader("n1", NOOP)

    follower.wait(2.0)

    assert len(follower.take("request_vote")) == 1


def test_messages_produced_at_the_end_of_a_sync_are_sent_before_the_next_sync(follower):
    follower.sync_seconds = 2.0
    follower.hear_leader("n1", NOOP)
    follower.hear("n3", term=7, request_vote=pb.RequestVote(last_log_index=9, last_log_term=6))

    follower.wait(2.0)

    assert follower.files.journal.dirty
    assert [request.pre_vote for request in follower.take("request_vote")] == [True]


def test_reading_pauses_at_256_queued_messages_until_the_next_round(follower):
    follower.sync_seconds = 0.125
    follower.hear_leader("n1", NOOP)

    answers = [
        follower.node.on_message("n3", pb.RaftMessage(timeout_now=pb.TimeoutNow())) for _ in range(257)
    ]

    assert answers[254] is None
    assert answers[255] is answers[256]
    assert not answers[255].done()
    follower.wait(0.125)
    assert answers[255].done()


def test_a_leader_sends_entries_during_its_own_sync_and_takes_the_next_ones_after_it(leader):
    leader.sync_seconds = 0.625
    first = leader.call(leader.node.propose(b"6"))
    assert [len(append.entries) for append in leader.take("append_entries")] == [1]

    second = leader.call(leader.node.propose(b"7"))
    leader.wait(0.5)

    assert leader.node.log_entries == 6
    assert leader.ends_after(first, 0.125)
    assert leader.ends_after(second, 0.625)
    assert (first.result(), second.result()) == (1, 2)
    assert leader.node.commit_seconds.sum == 1.875


def test_the_duration_of_a_disk_sync_is_measured(leader):
    sync = leader.files.journal.sync
    leader.files.journal.sync = lambda: (leader.loop.stand_still(4.0), sync())

    leader.call(leader.node.propose(b"6"))

    assert leader.node.sync_seconds.sum == 4.0


def test_reads_are_answered_during_a_sync_and_other_callers_after_it(leader):
    leader.sync_seconds = 1.125
    leader.call(leader.node.propose(b"6"))

    applied = leader.call(leader.node.wait_applied(6))
    read = leader.call(leader.node.barrier())

    assert leader.ends_after(read, 0.5)
    assert leader.ends_after(applied, 0.625)
    assert read.result() is applied.result() is None


def test_the_end_of_a_round_is_not_announced_during_its_sync(follower):
    waiters = Waiters(follower.core)
    waiting = follower.call(waiters.next_round())

    waiters.answer_reads("unchanged", NotLeader)
    follower.wait()
    assert not waiting.done()

    waiters.round_done("unchanged", NotLeader)
    follower.wait()
    assert waiting.result() is None


def test_a_leader_that_steps_down_during_a_sync_answers_all_callers_at_once(leader):
    leader.answers, leader.sync_seconds = {}, 9.0
    calls = leader.node.propose(b"in the log"), leader.node.propose(b"queued"), leader.node.barrier()
    tasks = [leader.call(call) for call in calls]

    leader.wait(2.0)

    assert [type(task.exception()) for task in tasks] == [UnknownOutcome, NotLeader, NotLeader]
    assert leader.node.leaderless_seconds == 0.25


# ---- writes and reads


def test_a_write_and_a_read_wait_for_no_timer(leader):
    assert leader.call(leader.node.propose(b"6")).result() == 1
    leader.wait(0.125)
    assert leader.call(leader.node.barrier()).result() is None


def test_a_write_times_out_after_ten_seconds_and_may_still_be_applied(leader):
    leader.answers = {"n1": confirms_no_entry}
    write = leader.call(leader.node.propose(b"6"))

    assert leader.ends_after(write, 10.0)
    assert isinstance(write.exception(), UnknownOutcome)
    leader.answers = {"n1": confirms}
    leader.wait(0.25)
    assert leader.machine.operations == [b"6"]
    assert leader.node.is_leader


@pytest.mark.parametrize(("election_tick", "seconds"), [(10, 10.0), (100, 15.0)])
def test_a_read_times_out_after_ten_seconds_or_a_longer_election_timeout(leader, election_tick, seconds):
    leader.node.configure(pb.RaftConfig(election_tick=election_tick))
    leader.answers = {"n1": confirms_nothing}

    read = leader.call(leader.node.barrier())

    assert leader.ends_after(read, seconds)
    assert isinstance(read.exception(), Unavailable)


def test_a_read_is_answered_by_the_confirmation_of_a_later_round(leader):
    leader.answers = {}
    read = leader.call(leader.node.barrier())

    leader.answers = {"n1": confirms}

    assert leader.ends_after(read, 0.25)
    assert read.result() is None


def test_a_write_is_refused_when_ten_thousand_are_queued(leader):
    writes = [leader.node.propose(b"") for _ in range(10_001)]

    for write in writes[:-1]:
        write.send(None)

    with pytest.raises(Unavailable, match="too many writes"):
        writes[-1].send(None)
    leader.running.cancel()


def test_wait_applied_returns_once_the_follower_has_applied_the_index(follower):
    cancelled, fifth, sixth, seventh = (follower.call(follower.node.wait_applied(i)) for i in (5, 5, 6, 7))
    cancelled.cancel()

    follower.hear_leader("n1", NOOP, NOOP, NOOP, commit=6)

    assert fifth.result() is sixth.result() is None
    assert not seventh.done()
    assert [follower.call(follower.node.wait_applied(i)).done() for i in (5, 6, 7)] == [True, True, False]


def test_each_change_of_the_leadership_is_counted_once(follower):
    assert follower.call(follower.node.leadership(0)).result() == 1
    second, third = (follower.call(follower.node.leadership(seen)) for seen in (1, 2))

    follower.hear_leader("n1")
    follower.hear_leader("n1")
    assert (second.result(), third.done()) == (2, False)

    follower.hear_leader("n1", term=2)
    assert third.result() == 3
    assert follower.node.term == 2


# ---- handing over


@pytest.mark.parametrize("target", ["n1", "n3"])
def test_writes_wait_during_a_handover_and_are_then_sent_to_the_successor(leader, target):
    handover = leader.call(leader.node.transfer_leadership(target))
    write = leader.call(leader.node.propose(b"6"))
    leader.wait(0.5)
    assert len(leader.take("timeout_now", target)) == 1

    leader.hear_leader(target, term=3)

    assert handover.result() is True
    assert write.exception().leader_address == target


@pytest.mark.parametrize("target", ["n2", "n9"])
def test_a_handover_to_itself_or_to_a_non_member_is_refused_at_once(leader, target):
    assert leader.call(leader.node.transfer_leadership(target)).result() is False


def test_a_handover_fails_if_the_leadership_is_lost_before_the_target_catches_up(leader):
    del leader.answers["n3"]
    leader.call(leader.node.propose(b"6"))
    handover = leader.call(leader.node.transfer_leadership("n3"))

    leader.hear_leader("n1", term=3)

    assert handover.result() is False


@pytest.mark.parametrize(("sync_seconds", "seconds"), [(0.0, 1.5), (2.5, 9.0), (4.0, 11.5)])
def test_a_handover_expires_after_an_election_timeout_plus_three_target_syncs(leader, sync_seconds, seconds):
    leader.hear("n3", sync=pb.SyncNotice(number=1, seconds=sync_seconds))

    handover = leader.call(leader.node.transfer_leadership("n3"))

    assert leader.ends_after(handover, seconds)
    assert handover.result() is False
    assert leader.call(leader.node.propose(b"6")).result() == 1


# ---- what a node knows of the others


def test_a_leader_reports_itself_as_leader_and_responding_members_as_reachable(leader):
    del leader.answers["n3"]

    leader.wait(2.0)

    assert (leader.node.leader, leader.node.other_leader_address()) == (member("n2"), "")
    assert leader.node.members == [member("n1"), member("n2"), member("n3")]
    assert leader.node.reachable() == {"n1", "n2"}


def test_a_leader_without_an_address_still_names_itself():
    disk = Disk()
    bootstrap(DiskFiles(disk), pb.RaftMember(node_id="n2"))

    with started(disk) as n2:
        assert n2.node.leader == pb.RaftMember(node_id="n2")


@pytest.mark.parametrize(
    ("name", "stated", "address", "addresses"),
    [
        ("n1", "", "n1", ["n1", "n3"]),
        ("n3", "", "n3", ["n3", "n1"]),
        ("n9", "there", "there", ["there", "n1", "n3"]),
        ("n9", "", "", ["n1", "n3"]),
        ("n0", "", "", ["n1", "n3"]),
    ],
)
def test_a_follower_redirects_to_its_leader_if_it_knows_the_address(
    follower, name, stated, address, addresses
):
    follower.hear_leader(name, sender_address=stated)

    assert follower.node.leader == (member(name, address) if address else None)
    assert follower.call(follower.node.propose(b"5")).exception().leader_address == address
    assert follower.node.peer_addresses() == addresses
    assert follower.node.reachable() == frozenset()


@pytest.mark.parametrize("members", ["n1 n2 n3", "n1 n3"])
def test_without_a_leader_managers_are_unreachable_after_two_timeouts_of_silence(members):
    with started(founded(members)) as n2:
        n2.wait(3.0)
        assert n2.node.unreachable() == {}
        n2.wait(0.125)
        assert n2.node.unreachable() == {"n1": 3.125, "n3": 3.125}


@pytest.mark.parametrize(
    ("named", "reply", "reported"),
    [
        ("n1", {"pre_vote": True}, ("n1", ["n4"])),
        ("n3", {"pre_vote": True}, ("n3", ["n4"])),
        ("n2", {"pre_vote": True}, ("", [])),
        ("n1", {"pre_vote": True, "granted": True}, ("", [])),
        ("n1", {}, ("", [])),
    ],
)
def test_a_leader_named_in_refused_pre_votes_is_reported_for_two_timeouts(named, reply, reported):
    with started(founded("n1 n2 n3 n4")) as n2:
        n2.wait(2.0)
        n2.hear("n4", vote_reply=pb.VoteReply(leader=member(named), **reply))

        n2.wait(2.875)
        report = n2.node.conditions()
        assert (report.unreachable_leader_id, report.follower_ids) == reported
        n2.wait(0.125)
        assert n2.node.conditions().unreachable_leader_id == ""


def test_timeouts_are_longer_everywhere_until_the_last_bulk_transfer_has_ended(leader):
    def announced():
        leader.wait(0.25)
        return leader.sent[-1][1].is_transferring, leader.node.conditions().timeout_seconds

    with leader.node.bulk_transfer():
        with leader.node.bulk_transfer():
            assert announced() == (True, 6.0)
        assert announced() == (True, 6.0)
    assert announced() == (False, 1.5)


# ---- the end


def test_a_node_ends_without_an_error_when_a_newer_group_has_superseded_it(follower):
    follower.node.superseded(0)
    follower.wait()
    assert not follower.running.done()

    follower.node.superseded(1)
    follower.wait()
    assert follower.running.result() is None


def test_a_stopping_node_responds_to_all_pending_calls(leader):
    leader.sync_seconds = 0.125
    calls = leader.node.propose(b"in the log"), leader.node.propose(b"queued"), leader.node.wait_applied(9)
    leader.call(leader.node.wait_applied(9)).cancel()
    tasks = [leader.call(call) for call in calls]

    leader.running.cancel()
    leader.wait(0.125)

    assert leader.running.cancelled()
    assert [type(task.exception()) for task in tasks] == [UnknownOutcome, NotLeader, Unavailable]
    assert isinstance(leader.call(leader.node.wait_applied(6)).exception(), Unavailable)
    assert "no longer takes part" in str(leader.call(leader.node.propose(b"late")).exception())


@pytest.mark.parametrize(("leaders", "count"), [([], 1), (["n1"], 3)])
def test_stopping_is_a_change_of_the_leadership_only_if_there_was_a_leader(follower, leaders, count):
    for name in leaders:
        follower.hear_leader(name)

    follower.running.cancel()
    follower.wait()

    assert follower.call(follower.node.leadership(0)).result() == count


def test_a_node_that_stops_during_a_sync_finishes_it_and_sends_nothing(follower):
    follower.sync_seconds = 1.0
    follower.hear_leader("n1", NOOP)

    follower.running.cancel()

    assert follower.ends_after(follower.running, 1.0)
    assert (len(follower.disk.entries), follower.sent) == (5, [])


@pytest.mark.parametrize(
    ("commands", "sync_seconds"),
    [([], 0.0), ([NOOP], 0.0), ([NOOP], 0.375)],
    ids=["before", "after", "during"],
)
def test_an_exception_at_any_point_of_a_sync_stops_the_node(follower, commands, sync_seconds):
    follower.send = mock.Mock(side_effect=[ValueError("a defect"), None, None])
    follower.sync_seconds = sync_seconds

    follower.hear_leader("n1", *commands)
    follower.wait(0.5)

    with pytest.raises(RaftStopped, match=r"^raft stopped: a defect$"):
        follower.running.result()


def test_a_disk_error_stops_the_node_with_the_cause(follower):
    follower.files.journal.sync = mock.Mock(side_effect=OSError(errno.ENOSPC, "No space left"))

    follower.hear_leader("n1", NOOP)

    assert (
        str(follower.running.exception()) == "raft stopped: this manager cannot write its log: No space left"
    )
    assert follower.sent == []


def test_a_snapshot_that_is_finished_during_a_sync_is_not_taken_again():
    with leading(settings=replace(SETTINGS, snapshot_entries=20)) as n2:
        n2.sync_seconds = 1 / 64
        n2.machine.snapshot = mock.Mock(wraps=n2.machine.snapshot)

        for _ in range(30):
            n2.call(n2.node.propose(b"write"))
            n2.wait(1 / 128)
        n2.wait(1.0)

        assert n2.machine.snapshot.call_count == 1
