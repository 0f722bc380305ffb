"""The list of problems at one moment, as `swarmlet status` prints it. The dashboard's code finds them."""

import time
from contextlib import aclosing
from typing import TYPE_CHECKING

from swarmlet.api import pb
from swarmlet.api.errors import Unavailable
from swarmlet.control.interface import CallOptions
from swarmlet.monitoring.feed import EVERYTHING, apply_in_slices, evaluate_in_slices
from swarmlet.monitoring.problems.detection import Problem
from swarmlet.monitoring.problems.grouping import grouped
from swarmlet.monitoring.quorum_status import STALE, read_quorum_status
from swarmlet.monitoring.view_model import NO_STANDING, ViewModel

if TYPE_CHECKING:
    from swarmlet.control.serving.frontend import Node


async def report(
    node: Node, request: pb.ListProblemsRequest, options: CallOptions
) -> pb.ListProblemsResponse:
    """Returns the swarm's problems and totals; without a leader, those of the last known state.

    Raises Unavailable if there is a leader, but this manager cannot confirm its state with it.
    """
    is_current = not options.may_be_stale
    try:
        view_model = await _read(node, options)
    except Unavailable:
        if node.info().leader_id:
            raise
        view_model, is_current = await _read(node, STALE), False
    view_model.set_quorum_status(await read_quorum_status(node, NO_STANDING))
    now = time.time()
    await evaluate_in_slices(view_model, now)
    view_model.find_problems(now)
    complete = problems, under_way = view_model.problems, view_model.under_way(now)
    if request.groups_alike:
        problems, under_way = grouped(problems), view_model.grouped_under_way(now)
    return pb.ListProblemsResponse(
        problems=map(_to_proto, problems),
        is_grouped=(problems, under_way) != complete,
        down_services=view_model.down_services(),
        is_current=is_current,
        under_way=under_way,
        notes=view_model.notes(),
        **view_model.totals()._asdict(),
    )


async def _read(node: Node, options: CallOptions) -> ViewModel:
    """Reads one snapshot of the cluster into a new view model."""
    view_model = ViewModel(is_shown=False)
    async with aclosing(node.control(options).watch(EVERYTHING)) as responses:
        async for response in responses:
            await apply_in_slices(view_model, response)
            if not response.continues:
                break
    return view_model


def _to_proto(problem: Problem) -> pb.ListedProblem:
    message = pb.ListedProblem(
        kind=problem.kind,
        id=problem.id,
        severity=problem.severity,
        title=problem.title,
        reason=problem.reason,
        advice=problem.advice,
        consequences=map(_to_proto, problem.consequences),
    )
    if problem.since:
        message.since.FromSeconds(int(problem.since))
    return message
