"""Scripted scenarios of Raft membership changes."""

import asyncio
import random
from collections.abc import Callable
from unittest import mock

from google.protobuf.message import DecodeError

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.raft.state import LEADER, MEMBERSHIP, RaftSettings
from tests.sim.harness.raft import mutants
from tests.sim.harness.raft.raft_world import World
from tests.sim.harness.raft.scripted import Group, led_by_a, scripted
from tests.sim.harness.world.clock import run_virtually
from tests.sim.harness.world.disks import Disk

type Scenario = Callable[[], list[str]]
REMOVE, RESET = pb.MembershipChange.REMOVE, pb.MembershipChange.RESET


def a_change_of_members_outlives_its_entry() -> list[str]:
    with led_by_a("abc") as group:
        group.change("a", REMOVE, "c")
        group.players["a"].round()
        group.lose()

        group.elect("b", "c")
        group.propose("b", b"1")
        group.talk("abc")
        same = group.core("a").members == group.core("b").members
        return group.violations() + ([] if same else ["managers do not agree on who they are"])


def a_manager_cannot_answer_one_that_its_log_does_not_know() -> list[str]:
    with scripted("abcd", members="abc") as group:
        group.elect("a", "b")
        group.talk("ab")
        group.core("a").add_learner(pb.RaftMember(node_id="d", address="d"))
        group.talk("abd")
        group.change("a", pb.MembershipChange.ADD, "d")
        group.talk("abd")
        group.lose()

        group.core("d")._campaign()
        group.players["d"].round()
        group.deliver("d", "c")
        return [] if "d" in group.core("c").peers else ["it keeps no connection to who asked it"]


def votes_of_non_members_elect_a_leader() -> list[str]:
    with scripted("abcde", members="abc") as group:
        group.pass_time(5)
        group.core("a").election_deadline = group.now
        group.players["a"].round()
        for pre_vote in (True, False):
            for stranger in "de":
                term = group.core("a").term + pre_vote
                reply = pb.VoteReply(pre_vote=pre_vote, granted=True)
                message = pb.RaftMessage(term=term, vote_reply=reply)
                group.receive(stranger, "a", message.SerializeToString())
        return ["a manager leads by strangers' votes"] if group.core("a").state == LEADER else []


def old_members_take_over_a_forced_new_cluster() -> list[str]:
    with led_by_a("abc") as group:
        group.lose()
        group.crash("b")
        change = pb.MembershipChange(
            action=RESET, member=pb.RaftMember(node_id="b", address="b"), generation=1
        )
        disk = group.disks["b"]
        _, last_index, last_term = disk.entries[-1]
        disk.entries.append((MEMBERSHIP + change.SerializeToString(), last_index + 1, last_term))
        disk.commit = last_index + 1
        group.start("b")
        group.elect("b", "")

        for _ in range(3):
            group.elect("c", "a")
        group.talk("abc")
        leads = group.core("b").state == LEADER
        return [] if leads else ["the new group follows a leader of the old one"]


def a_wiped_manager_elects_a_stale_one() -> list[str]:
    with scripted("abcd", members="abc") as group:
        group.elect("a", "bc")
        group.talk("abc")
        _add_member(group, "d", "abd")
        group.change("a", REMOVE, "b")
        group.propose("a", b"1")
        group.talk("ad")
        _restart_with_empty_disk(group, "b")

        return ["two groups lead themselves"] if group.try_to_elect("c", "b") else []


def wiped_managers_form_an_old_quorum(*, by_snapshot: bool = False, restarted: bool = False) -> list[str]:
    with (
        scripted("abcde", members="ade") as group,
        mock.patch("swarmlet.raft.leader.APPEND_ENTRIES_MAX", 1),
    ):
        group.elect("a", "de")
        group.talk("ade")
        if by_snapshot:
            group.players["a"].fold()
        for name in "bc":
            _add_member(group, name, "abcde")
        for name in "de":
            group.change("a", REMOVE, name)
            group.talk("abc")
        group.propose("a", b"1")
        group.talk("abc")

        for name in "de":
            _restart_with_empty_disk(group, name)
            group.core("a").add_learner(pb.RaftMember(node_id=name, address=name))
            while group.core(name).members.keys() != set("ade"):
                if not group.posted["a", name]:
                    group.pass_time(0.1)
                    group.players["a"].round()
                group.deliver("a", name, 1)
                group.deliver(name, "a")
            if restarted:
                group.crash(name)
                group.start(name)
        return ["two groups lead themselves"] if group.try_to_elect("d", "e") else []


def wiped_managers_form_an_old_quorum_after_a_snapshot() -> list[str]:
    return wiped_managers_form_an_old_quorum(by_snapshot=True)


def wiped_managers_form_an_old_quorum_after_a_restart() -> list[str]:
    return wiped_managers_form_an_old_quorum(restarted=True)


def wiped_managers_form_an_old_quorum_after_a_snapshot_and_a_restart() -> list[str]:
    return wiped_managers_form_an_old_quorum(by_snapshot=True, restarted=True)


def _add_member(group: Group, name: str, talking: str) -> None:
    group.core("a").add_learner(pb.RaftMember(node_id=name, address=name))
    group.talk(talking)
    group.change("a", pb.MembershipChange.ADD, name)
    group.talk(talking)


def _restart_with_empty_disk(group: Group, name: str) -> None:
    """As a manager that was demoted, and is promoted again."""
    group.crash(name)
    group.disks[name] = Disk()
    group.start(name)


def a_write_is_acknowledged_that_is_on_no_disk() -> list[str]:
    with scripted("a") as group:
        group.elect("a", "")
        group.propose("a", b"1")
        player = group.players["a"]
        player.core.take_proposals(player.proposals)
        player.core.replicate()

        # Before it syncs.
        group.crash("a")
        group.start("a")
        group.elect("a", "")
        return group.violations()


def a_follower_that_lost_entries_never_catches_up() -> list[str]:
    with scripted("abc") as group:
        group.elect("a", "bc")
        for number in range(6):
            group.propose("a", b"%d" % number)
        group.talk("abc")
        group.crash("c")
        disk = group.disks["c"]
        del disk.entries[-4:]
        disk.commit = min(disk.commit, disk.entries[-1][1])

        # The connection was not seen to break.
        _start_unnoticed(group, "c")
        group.talk("abc", rounds=30)
        is_repaired = group.core("c").applied_index == group.core("a").applied_index
        return group.violations() + ([] if is_repaired else ["it never catches up"])


def _start_unnoticed(group: Group, name: str) -> None:
    match = dict(group.core("a").match_index)
    following = dict(group.core("a").next_index)
    group.start(name)
    group.core("a").match_index.update(match)
    group.core("a").next_index.update(following)


def a_new_leader_answers_reads_from_the_past() -> list[str]:
    with led_by_a("abc") as group:
        group.lose()
        reported = group.propose("a", b"1")
        group.players["a"].round()
        group.deliver("a", "b")
        group.deliver("b", "a")
        assert reported.acknowledged
        group.crash("a")

        group.elect("b", "c", until_committed=False)
        core = group.core("b")
        knows = b"1" in group.players["b"].machine.operations
        return ["it answers without what was acknowledged"] if core.leads and not knows else []


def adding_an_unreachable_manager_stops_all_writes() -> list[str]:
    async def run() -> list[str]:
        world = World(random.Random(1), size=3, spare=1, settings=RaftSettings())
        world.found()
        for name in world.founders:
            world.start(name)
        await world.until(lambda: world.leader() is not None, 10)
        leader = world.leader()
        assert leader is not None
        world.crash(next(name for name in world.founders if name != leader.name))

        joining = asyncio.create_task(leader.node.add_member(pb.RaftMember(node_id="n3", address="n3")))
        await asyncio.sleep(2.0)
        world.submit(leader.name, b"1", retries=3)
        is_written = await world.until(lambda: b"1" in world.acknowledged, 8)
        joining.cancel()
        try:
            await joining
        except SwarmletError, asyncio.CancelledError:
            pass
        return world.violations + ([] if is_written else ["nothing can be written any more"])

    return run_virtually(run)


def an_entry_that_nobody_can_read_keeps_a_manager_from_starting() -> list[str]:
    with led_by_a("abc") as group:
        core = group.core("b")
        entry = pb.LogEntry(index=core.last_index + 1, term=core.term, command=MEMBERSHIP + b"\xff\xff")
        append = pb.AppendEntries(prev_index=core.last_index, prev_term=core.term, entries=[entry])
        message = pb.RaftMessage(term=core.term, append_entries=append)
        try:
            group.receive("a", "b", message.SerializeToString())
            group.players["b"].round()
        except DecodeError:
            return ["a manager took what it cannot read into its log"]
        return group.violations()


SCENARIOS: list[tuple[Scenario, Callable[[], object]]] = [
    (a_change_of_members_outlives_its_entry, mutants.changes_of_members_stay_when_they_are_truncated),
    (a_manager_cannot_answer_one_that_its_log_does_not_know, mutants.addresses_only_from_the_log),
    (votes_of_non_members_elect_a_leader, mutants.votes_of_anybody),
    (old_members_take_over_a_forced_new_cluster, mutants.groups_without_generations),
    (a_wiped_manager_elects_a_stale_one, mutants.votes_despite_a_lost_log),
    (wiped_managers_form_an_old_quorum, mutants.votes_despite_a_lost_log),
    (wiped_managers_form_an_old_quorum_after_a_snapshot, mutants.votes_despite_a_lost_log),
    (wiped_managers_form_an_old_quorum_after_a_restart, mutants.votes_despite_a_lost_log),
    (wiped_managers_form_an_old_quorum_after_a_snapshot_and_a_restart, mutants.votes_despite_a_lost_log),
    (a_write_is_acknowledged_that_is_on_no_disk, mutants.entries_counted_before_they_are_on_disk),
    (a_follower_that_lost_entries_never_catches_up, mutants.confirmations_believed_for_ever),
    (a_new_leader_answers_reads_from_the_past, mutants.leaders_that_answer_at_once),
    (an_entry_that_nobody_can_read_keeps_a_manager_from_starting, mutants.messages_without_validation),
    (adding_an_unreachable_manager_stops_all_writes, mutants.members_that_count_before_they_are_there),
]


def scenario_id(value: object) -> str:
    return getattr(value, "__name__", str(value))
