"""Feature levels: managers of different versions use a feature only once all of them support it."""

import asyncio
import random
from functools import partial

import pytest

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL, VersionTooOld
from swarmlet.manager.features import feature_level, raise_before_writing
from swarmlet.store.store import Store, Transaction
from tests.builders import NOW, LocalProposer, a_cluster, a_config, a_node, a_secret, make_store
from tests.unit.manager.harness import now_or_never

NAMES = ("one", "two", "three")
OLD, NEW = 1, 2
STEPS = 80


def a_manager(name: str, level: int) -> pb.Node:
    node = a_node(name, id=name, role=pb.NODE_ROLE_MANAGER)
    node.description.feature_level = level
    return node


def raised(store: Store, known: int) -> int:
    """The swarm's level after the leader, which knows `known`, has looked at it."""
    for edit in feature_level(known).plan(store.view, "cluster", NOW).edits:
        now_or_never(store.update(edit))
    return store.view.feature_level


@pytest.mark.parametrize(
    ("levels", "known", "wanted"),
    [((2, 2, 2), 2, 2), ((2, 1, 2), 2, 1), ((3, 2, 3), 3, 2), ((3, 3, 3), 2, 2), ((2, 0, 2), 2, 1)],
)
def test_the_feature_level_is_the_highest_that_all_managers_support(
    levels: tuple[int, ...], known: int, wanted: int
) -> None:
    managers = map(a_manager, NAMES, levels, strict=True)
    store = make_store(a_cluster(feature_level=1), a_node("worker"), *managers, feature_level=known)

    assert raised(store, known) == wanted


@pytest.mark.parametrize(("other_level", "expected"), [(None, FEATURE_LEVEL), (8, 8), (3, 3)])
async def test_an_old_level_is_raised_in_an_entry_before_any_other_write(other_level, expected) -> None:
    own = a_manager("one", 3)
    others = [] if other_level is None else [a_manager("two", other_level)]
    store = make_store(a_cluster(feature_level=3), own, a_node("worker"), *others)
    store.attach(proposer := LocalProposer(store))
    store.raise_level = partial(raise_before_writing, own.id)

    await asyncio.gather(*(store.update(lambda tx, name=name: tx.create(a_secret(name))) for name in "ab"))

    entries = [pb.Transaction.FromString(data) for _, data in proposer.log]
    kinds = [[change.object.WhichOneof("object") for change in entry.changes] for entry in entries]
    assert kinds == [["cluster"]] * (expected > 3) + [["secret"]] * 2
    assert store.view.feature_level == expected


def test_the_feature_level_waits_for_nodes_that_are_being_promoted_or_demoted() -> None:
    leaving = a_manager("leaving", OLD)
    leaving.spec.role = pb.NODE_ROLE_WORKER
    leaving.manager_status.addr = "10.0.0.2:2377"
    store = make_store(a_cluster(feature_level=OLD), a_manager("one", NEW), leaving, feature_level=NEW)
    assert raised(store, NEW) == OLD

    left = pb.Node()
    left.CopyFrom(next(node for node in store.view.nodes if node.id == "leaving"))
    left.ClearField("manager_status")
    now_or_never(store.update(lambda tx: tx.update(left)))

    assert raised(store, NEW) == NEW


class Manager:
    """One version's state machine, as far as it has read the log."""

    def __init__(self, log: list[bytes], level: int) -> None:
        self._log = log
        self.level = level
        self.store = Store(now=lambda: NOW, rng=random.Random(level), feature_level=level)
        self.store.attach(self)
        self.is_stopped = False

    def read(self, entries: int) -> object:
        """Applies so many more, unless it met one that it must not go beyond."""
        outcome: object = None
        begin = self.store.applied_index
        for index, data in enumerate(self._log[begin : begin + entries], begin + 1):
            if self.is_stopped:
                break
            try:
                outcome = self.store.apply(index, data)
            except VersionTooOld:
                self.is_stopped = True
                break
            uses_news = any(c.object.HasField("config") for c in pb.Transaction.FromString(data).changes)
            assert self.level >= NEW or not uses_news, "an entry that this version does not know"
        return outcome

    async def propose(self, data: bytes) -> object:
        self._log.append(data)
        return self.read(1)


class Swarm:
    """A log, and managers that are exchanged for others; configs stand for what only the new version has."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.log: list[bytes] = []
        self.managers = {name: Manager(self.log, OLD) for name in NAMES}
        first = self.managers["one"].store
        now_or_never(first.update(lambda tx: tx.create(a_cluster(feature_level=OLD))))
        for name in NAMES:
            now_or_never(first.update(partial(Transaction.create, value=a_manager(name, OLD))))

    def install(self, name: str, level: int) -> None:
        """Starts a manager again from the log, which may be longer than what it had read."""
        before = self.managers[name].store.applied_index
        self.managers[name] = Manager(self.log, level)
        self.managers[name].read(before)

    def lead(self) -> None:
        """One that has read everything hears from another, looks at the level, and uses what it may."""
        leader = self.managers[self.rng.choice(NAMES)]
        leader.read(len(self.log))
        if leader.is_stopped:
            return
        heard = self.rng.choice(NAMES)
        node = pb.Node()
        node.CopyFrom(next(node for node in leader.store.view.nodes if node.id == heard))
        node.description.feature_level = self.managers[heard].level
        now_or_never(leader.store.update(lambda tx: tx.update(node)))
        if raised(leader.store, leader.level) >= NEW:
            now_or_never(leader.store.update(lambda tx: tx.create(a_config(f"news {len(self.log)}"))))

    def step(self) -> None:
        name = self.rng.choice(NAMES)
        if self.rng.random() < 0.15:
            # Up, and sometimes back again.
            self.install(name, NEW if self.rng.random() < 0.7 else OLD)
        elif self.rng.random() < 0.5:
            self.managers[name].read(self.rng.randrange(1, 5))
        else:
            self.lead()


@pytest.mark.integration
def test_no_manager_applies_an_entry_that_its_version_does_not_support() -> None:
    stopped = 0
    for seed in range(10):
        swarm = Swarm(seed)
        for _ in range(STEPS):
            swarm.step()
        stopped += any(manager.is_stopped for manager in swarm.managers.values())

        for name in NAMES:
            swarm.install(name, NEW)
        while swarm.managers["one"].store.view.feature_level < NEW:
            swarm.lead()
        for manager in swarm.managers.values():
            manager.read(len(swarm.log))

        states = {b"".join(manager.store.snapshot()) for manager in swarm.managers.values()}
        assert len(states) == 1
        assert swarm.managers["one"].store.view.feature_level == NEW
    assert stopped > 0
