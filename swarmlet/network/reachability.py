"""Keeps this node's requests away from nodes that it cannot reach.

A broken path is a matter between two nodes, so the sender decides, and needs no leader. It probes the other
nodes all the time. The tasks behind a path that stays silent are marked as unreachable in the endpoint table,
which routers, balancers, names and the proxy all follow. Probes are answered by the other node's kernel, so a
node counts as reachable while only its daemon is down.

The model is Envoy's outlier detection: a path that keeps failing is ejected for longer each time. This module
measures the silence of paths; `connections.rules` says what it means for each task and its connections.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from typing import Final

import structlog

from swarmlet.api import networks, pb
from swarmlet.network.connections.rules import Judged, NodePath, Silence, is_probed, judge, paths_of
from swarmlet.network.table import EndpointTable, ServiceReader, Verdicts
from swarmlet.util.task_set import TaskSet

ROUND_SECONDS: Final = 0.5
"""From the start of one round of probes to that of the next. A round with a silent path lasts longer."""
ROUNDS_MAX: Final = 5
"""How many rounds may run at the same time."""
PROBES_MAX: Final = 48
"""How many paths with tasks behind them are probed in one round. Larger swarms are probed round-robin."""
IDLE_PROBES_MAX: Final = 8
"""The same for nodes without tasks, so that a broken path is known before a task is placed there."""
PROBATION_SECONDS: Final = (0.0, 8.0, 16.0, 32.0, 64.0, 120.0)
"""How long a path must answer before it is used again, after its first ejection and each further one."""
FORGET_SECONDS: Final = 300.0
"""After this long without a failure, the next ejection of a path counts as its first."""
REPORT_SECONDS: Final = 10.0
"""How long a path must fail before it is reported. One on probation must then answer for as long."""
REPORTS_MAX: Final = 64
STALL_SECONDS: Final = 3.0
"""If this process has stood still for so long, its whole host may have, unnoticed by its probes."""

log = structlog.get_logger(__name__)


type Probe = Callable[
    [EndpointTable, Sequence[NodePath], Collection[NodePath]], Awaitable[Mapping[NodePath, bool]]
]
"""Returns whether each path answers, for those that it has a way to probe.

Also gets those of the paths that are ejected, or lead to a node that is Down.
It gives up on a path only after so many attempts that a lossy link does not explain the silence.
"""


@dataclass
class _Failures:
    """What is known of a path that has failed lately. Times are the loop's, from when a probe began."""

    ejections: int
    failing_since: float
    failed_at: float
    silent_from: int
    """The round of the first probe in a row without an answer."""
    silence: Silence = Silence.SHORT
    """As of the last probe without an answer."""
    answers_since: float | None = None
    is_ejected: bool = True
    is_reported: bool = False

    @property
    def probation_seconds(self) -> float:
        return PROBATION_SECONDS[min(self.ejections, len(PROBATION_SECONDS)) - 1]

    def fail(self, now: float, began_in: int, ended_in: int) -> None:
        """Records a probe without an answer, and the rounds in which it began and ended.

        Silence is counted in rounds. They take longer on a node that is starved of processor time, so it does
        not take its own stalls for the silence of others.
        """
        if self.answers_since is not None:
            if now < self.answers_since:
                # A later probe has superseded this one.
                return
            self.silent_from, self.silence = began_in, Silence.SHORT
        self.silence = self.silence.after((ended_in - self.silent_from) * ROUND_SECONDS)
        if not self.is_ejected:
            self.ejections += 1
            self.is_ejected, self.failing_since = True, now
        self.failed_at, self.answers_since = now, None
        self.is_reported |= now - self.failing_since >= REPORT_SECONDS

    def answer(self, now: float) -> None:
        """Records a successful probe, and ends the ejection once the probation has passed."""
        if self.answers_since is None:
            self.answers_since = now
        if now - self.answers_since >= self.probation_seconds:
            self.is_ejected = self.is_reported = False
        elif now - self.answers_since >= REPORT_SECONDS:
            self.is_reported = False

    def suspend(self, now: float, in_round: int) -> None:
        """Clears the failure state of a path that is no longer probed, but keeps its probation."""
        self.is_ejected &= self.probation_seconds > 0
        self.failing_since, self.answers_since, self.is_reported = now, None, False
        self.silent_from, self.silence = in_round, Silence.SHORT


class Reachability:
    """Holds the node's newest endpoint table, and tracks which paths to other nodes are broken."""

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self._received = EndpointTable()
        self._encrypted: Mapping[str, bool] = {}
        """By the id of each network in the table."""
        self._path_reader = ServiceReader(partial(_paths_to, self._encrypted))
        self._to_tasks = _PathRotation(node_id, PROBES_MAX)
        self._to_idle_nodes = _PathRotation(node_id, IDLE_PROBES_MAX)
        self._listed_table: EndpointTable | None = None
        """The table whose paths these two have."""
        self._down: set[str] = set()
        """The ids of its nodes that the leader has marked as Down."""
        self._absence_reader = ServiceReader(
            lambda service: {task.node_id for task in service.endpoints if task.absence}
        )
        self._failures: dict[NodePath, _Failures] = {}
        self._round = 0
        self._ejected: Mapping[NodePath, Silence] = {}
        self._returns: Counter[str] = Counter()
        self._crashes: Mapping[str, pb.CrashNotice] = {}
        self._marker = self._new_marker()
        self.table: EndpointTable | None = None
        """The newest table, with crashed tasks and those behind ejected paths marked."""
        self.broken_paths: Sequence[pb.BrokenPath] = []
        """The paths that have been failing for a while, for the node's description."""

    @property
    def unreachable(self) -> frozenset[str]:
        """The ids of the nodes whose tasks this one avoids, although they are not known to be Down."""
        avoided = (path for path in self._ejected if path in self._to_tasks.paths)
        return frozenset(path.node_id for path in avoided if path.node_id not in self._down)

    def update(self, table: EndpointTable) -> EndpointTable:
        """Records the leader's table, and returns it with the unreachable tasks marked."""
        self._received = table
        encrypted = {network.id: networks.is_encrypted(network) for network in table.networks.values()}
        if encrypted != self._encrypted:
            self._encrypted = encrypted
            self._path_reader = ServiceReader(partial(_paths_to, encrypted))
            self._marker = self._new_marker()
        self.table = self._marked_table()
        return self.table

    def note_crashes(self, crashes: Mapping[str, pb.CrashNotice]) -> EndpointTable | None:
        """Replaces the notices of crashed tasks, which are by node id. Returns `table` if that changes it."""
        if crashes == self._crashes or (before := self.table) is None:
            return None
        log.info("nodes that report crashed tasks", nodes=sorted(crashes))
        self._crashes = crashes
        self._marker = self._new_marker()
        self.table = self._marked_table()
        return None if list(before.services) == self.table.services else self.table

    def note_own_return(self) -> None:
        """Records that other nodes may have found this one silent, and reset their ends of connections."""
        self._returns[self._node_id] += 1

    def restore(self, table: EndpointTable) -> EndpointTable:
        """Records and returns an earlier daemon's table. Its marked paths stay ejected until they respond."""
        self.update(table)
        now = asyncio.get_running_loop().time()
        for service in table.services:
            for task in service.endpoints:
                if task.state in (pb.ENDPOINT_STATE_UNREACHABLE, pb.ENDPOINT_STATE_LOST) and not task.absence:
                    for path in paths_of(self._encrypted, task):
                        self._failures[path] = _Failures(1, now, now, self._round)
        self._apply_ejections()
        return self.table or table

    async def run(
        self,
        probe: Probe,
        *,
        is_cut_off: Callable[[], bool],
        reroute: Callable[[EndpointTable], Awaitable[None]],
        report: Callable[[], None],
    ) -> None:
        """Probes until cancelled. Calls `reroute` if `table` changes, and `report` if `broken_paths` do."""

        async def one_round(table: EndpointTable, paths: Sequence[NodePath]) -> None:
            """Probes the paths once, records the results, and reports or reroutes if they change anything."""
            began, began_in = loop.time(), self._round
            try:
                suspected = {path for path in paths if path in self._ejected or path.node_id in self._down}
                answers = await probe(table, paths, suspected)
                self._record(paths, answers, began, began_in, is_cut_off=is_cut_off())
                if self._update_broken_paths():
                    report()
                if self._apply_ejections():
                    await reroute(self.table or table)
            except OSError as error:
                log.warning("cannot probe the other nodes", error=str(error))
            except Exception:
                # A defect must not end the probes.
                log.exception("cannot follow which nodes answer")

        loop = asyncio.get_running_loop()
        rounds = TaskSet()
        try:
            while True:
                slept_at = loop.time()
                await asyncio.sleep(ROUND_SECONDS)
                if loop.time() - slept_at >= STALL_SECONDS:
                    self.note_own_return()
                if self.table is None or len(rounds.tasks) >= ROUNDS_MAX:
                    continue
                self._round += 1
                self._refresh_paths()
                paths = [*self._to_tasks.next(), *self._to_idle_nodes.next()]
                if paths or self._failures:
                    rounds.spawn(one_round(self.table, paths))
        finally:
            await rounds.cancel()

    def _refresh_paths(self) -> None:
        """Recomputes the paths to probe and the Down nodes, if the table has changed."""
        table = self._received
        if table is self._listed_table:
            return
        self._listed_table = table
        to_tasks = set[NodePath]().union(*self._path_reader.read(table.services))
        to_nodes = set(map(NodePath, table.nodes))
        self._down = {node.node_id for node in table.nodes.values() if node.is_down}
        self._down.update(*self._absence_reader.read(table.services))
        self._to_tasks.use(to_tasks)
        self._to_idle_nodes.use(to_nodes - to_tasks)

    def _is_listed(self, path: NodePath) -> bool:
        """Whether the network path to another node is among those that this node probes."""
        return path in self._to_tasks.paths or path in self._to_idle_nodes.paths

    def _record(
        self,
        probed: Collection[NodePath],
        answers: Mapping[NodePath, bool],
        now: float,
        began_in: int,
        *,
        is_cut_off: bool,
    ) -> None:
        """Updates the failure records of all paths from one round of probes."""
        for path, has_answered in answers.items():
            if not self._is_listed(path):
                # It has left the table while it was probed.
                continue
            if not has_answered:
                self._failures.setdefault(path, _Failures(1, now, now, began_in)).fail(
                    now, began_in, self._round
                )
            elif path in self._failures:
                if self._failures[path].answers_since is None:
                    self._returns[path.node_id] += 1
                self._failures[path].answer(now)
        without_verdict = set(probed) - answers.keys()
        for path, failures in list(self._failures.items()):
            if now - failures.failed_at > FORGET_SECONDS:
                del self._failures[path]
            elif not self._is_listed(path):
                failures.suspend(now, self._round)
            elif path in without_verdict:
                # No probe could ever end a probation.
                failures.suspend(now, self._round)
                failures.is_ejected = False
            elif path.node_id in self._down:
                failures.failing_since, failures.is_reported = now, False
            elif is_cut_off:
                # This node may be the one that is unreachable, which the managers know already.
                failures.failing_since = now

    def _update_broken_paths(self) -> bool:
        """Updates `broken_paths`. Returns whether they have changed."""
        reported = sorted(path for path, failures in self._failures.items() if failures.is_reported)
        before = self.broken_paths
        self.broken_paths = [pb.BrokenPath(**path._asdict()) for path in reported[:REPORTS_MAX]]
        return self.broken_paths != before

    def _apply_ejections(self) -> bool:
        """Applies the current ejections to `table`. Returns whether its marks or verdicts have changed."""
        ejected = {
            path: failures.silence if failures.answers_since is None else Silence.PROBATION
            for path, failures in self._failures.items()
            if failures.is_ejected
        }
        before = self.table or EndpointTable()
        if ejected != self._ejected:
            if lost := ejected.keys() - self._ejected.keys():
                log.warning("nodes do not answer, avoiding their tasks", nodes=_node_ids(lost))
            if back := self._ejected.keys() - ejected.keys():
                log.info("nodes answer again, or have left", nodes=_node_ids(back))
            self._ejected = ejected
            self._marker = self._new_marker()
        elif self._returns == Counter(before.verdicts.returns):
            return False
        self.table = self._marked_table()
        return (list(before.services), before.verdicts) != (self.table.services, self.table.verdicts)

    def _new_marker(self) -> ServiceReader[Judged]:
        return ServiceReader(partial(judge, self._encrypted, self._ejected, crashes=self._crashes))

    def _marked_table(self) -> EndpointTable:
        """Returns the leader's table with unreachable tasks marked, and with verdicts on connections."""
        results = self._marker.read(self._received.services)
        final = (path for path, silence in self._ejected.items() if silence is Silence.FINAL)
        verdicts = Verdicts(
            lost_servers=frozenset(task_id for result in results for task_id in result.lost_servers),
            lost_callers=frozenset(task_id for result in results for task_id in result.lost_callers)
            | {path.node_id for path in final if not path.encrypted},
            returns=dict(self._returns),
        )
        return replace(self._received, services=[result.service for result in results], verdicts=verdicts)


class _PathRotation:
    """Selects paths round-robin, a limited number at a time."""

    def __init__(self, own_id: str, count: int) -> None:
        self.paths: dict[NodePath, None] = {}
        """In the order in which they are due."""
        self._own_id = own_id
        self._count = count
        self._last = NodePath(own_id)
        """The rotation continues here, so the nodes of a large swarm do not probe the same paths at once."""

    def use(self, paths: Collection[NodePath]) -> None:
        """Replaces the paths, omitting those to this node, and keeps the position in the rotation."""
        others = (path for path in paths if path.node_id != self._own_id)
        self.paths = dict.fromkeys(sorted(others, key=lambda path: (path <= self._last, path)))

    def next(self) -> list[NodePath]:
        """Returns the next batch of paths, and moves them to the end of the queue."""
        chosen = list(islice(self.paths, self._count))
        for path in chosen:
            self.paths[path] = self.paths.pop(path)
            self._last = path
        return chosen


def task_ports(table: EndpointTable, node_ids: Collection[str]) -> Mapping[str, pb.EndpointAddress]:
    """Returns a TCP port of a task on each of these nodes, if one is reached at its node's address."""
    return {
        endpoint.node_id: address
        for service in table.services
        for endpoint in service.endpoints
        if endpoint.node_id in node_ids and is_probed(endpoint)
        for address in endpoint.addresses
        if address.protocol == pb.PORT_PROTOCOL_TCP
    }


def _node_ids(paths: Collection[NodePath]) -> list[str]:
    return sorted({path.node_id for path in paths})


def _paths_to(encrypted: Mapping[str, bool], service: pb.ServiceEndpoints) -> set[NodePath]:
    """Returns the paths to the service's tasks that may be probed."""
    return {path for task in service.endpoints if is_probed(task) for path in paths_of(encrypted, task)}
