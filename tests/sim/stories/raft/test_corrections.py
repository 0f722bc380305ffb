"""Checks that removing any single correction of the Raft protocol causes a violation.

`CORRECTIONS` names, for each defect of PySyncObj and each correction that `raft.core`
lists, the variants of `mutants` without it. That each variant violates something is shown
by its scenario, in `raft_scenarios` or `member_scenarios`, or by the search,
here.
"""

import inspect
import logging
from collections.abc import Callable, Iterator

import pytest
import structlog

from tests.sim.harness.raft import mutants
from tests.sim.harness.runs.search import play_seed
from tests.sim.stories.raft import member_scenarios, raft_scenarios

SEEDS_MAX = 150

CORRECTIONS: dict[str, list[Callable[[], object]]] = {
    "late acks": [mutants.late_acks_count_backwards, mutants.confirmations_believed_for_ever],
    "acks and snapshot replies carry the term": [mutants.acks_without_a_term],
    "a follower's commit index only covers": [mutants.commits_run_ahead],
    "the reply to a rejected append says where to continue": [mutants.rejections_without_a_hint],
    "one membership change at a time": [
        mutants.many_membership_changes_at_once,
        mutants.changes_of_members_stay_when_they_are_truncated,
    ],
    "a message that asks for an answer has its sender": [mutants.addresses_only_from_the_log],
    "a caller is always answered": [
        mutants.callers_forgotten,
        mutants.callers_told_that_it_was_not_done,
        mutants.callers_known_by_index_alone,
    ],
    "an exception of the state machine": [mutants.exceptions_of_the_state_machine_escape],
    "a snapshot is installed only after": [mutants.snapshots_without_verification],
    "votes are a set of voters": [mutants.votes_counted_by_message, mutants.votes_of_anybody],
    "a manager that lost its log": [mutants.votes_despite_a_lost_log],
    "pre-vote and leader stickiness": [
        mutants.elections_without_pre_vote,
        mutants.elections_without_leader_stickiness,
    ],
    "a leader that a majority does not answer steps down": [mutants.leaders_that_never_step_down],
    "a group made anew": [mutants.groups_without_generations],
    "a message that is impossible": [mutants.messages_without_validation],
}
"""By the beginnings of the points in `raft.core`'s description."""

BESIDES: list[Callable[[], object]] = [
    mutants.entries_of_former_terms_committed_by_counting,
    mutants.votes_not_on_disk,
    mutants.promises_sent_before_the_sync,
    mutants.entries_counted_before_they_are_on_disk,
    mutants.reads_without_quorum_check,
    mutants.leaders_that_answer_at_once,
    mutants.members_that_count_before_they_are_there,
]
"""What Raft itself asks for, and PySyncObj does not do: sync points, reads, learners."""

SEARCHED = {
    mutants.promises_sent_before_the_sync: ("weak-power", 0),
    mutants.votes_not_on_disk: ("weak-power", 126),
    mutants.callers_told_that_it_was_not_done: ("raft", 0),
    mutants.commits_run_ahead: ("raft", 0),
    mutants.reads_without_quorum_check: ("raft", 120),
}
"""Variants that random schedules find, of which kind, and from which seed on: soon, but it is a search."""


@pytest.fixture(autouse=True)
def quiet() -> Iterator[None]:
    """Faults by the hundred are the point here; a log line for each would be the output."""
    before = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    yield
    structlog.configure(**before)


@pytest.mark.parametrize("without", SEARCHED, ids=lambda f: str(f.__name__))
def test_the_search_finds_a_violation_if_a_raft_correction_is_disabled(without: Callable[[], object]) -> None:
    (kind, first), name = SEARCHED[without], without.__name__

    assert any(play_seed(kind, seed, (name,)).violations for seed in range(first, first + SEEDS_MAX))


def test_every_mutant_is_listed_and_has_a_scenario_or_a_search() -> None:
    variants = {f for name, f in inspect.getmembers(mutants, inspect.isfunction) if _is_variant(name, f)}
    listed = {*BESIDES, *(variant for variants in CORRECTIONS.values() for variant in variants)}
    scenarios = [*raft_scenarios.SCENARIOS, *member_scenarios.SCENARIOS]

    assert variants == listed
    assert variants == {*SEARCHED, *(variant for _, variant in scenarios)}


def _is_variant(name: str, function: Callable[..., object]) -> bool:
    return function.__module__ == mutants.__name__ and not name.startswith("_")
