"""A graceful stop: the daemon first tells the leader whether it restarts or its host goes down.

After a restart was announced, the node's tasks stay where they are. At a shutdown they leave first. Every
wait has a limit: the daemon also stops if there is no leader, or one that knows no announcements.
"""

import asyncio
import signal
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING

import structlog

from swarmlet.agent.agent import Agent
from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.api.taskstate import is_starting, is_to_run
from swarmlet.node.swarm import SwarmNode
from swarmlet.rules.nodes.departure import EVACUATE_SECONDS
from swarmlet.rules.tasks.slot_tasks import successors_of

if TYPE_CHECKING:
    from swarmlet.node.manager.manager import Manager
    from swarmlet.store.tables import Tables

SHUTDOWN_SIGNAL = signal.SIGUSR1
"""Says that the host goes down, where systemd does not."""
ANNOUNCE_SECONDS = 5.0
SYSTEMD_SECONDS = 3.0
POLL_SECONDS = 0.05
SHUT_DOWN = "the host was shut down"
_SYSTEMD_RUNS = Path("/run/systemd/system")

log = structlog.get_logger(__name__)


class StopSignals:
    """Handles the signals that stop the daemon. Create it on the running event loop."""

    def __init__(self) -> None:
        self.received = asyncio.Event()
        self._is_shutdown = False
        for number in (signal.SIGTERM, signal.SIGINT, SHUTDOWN_SIGNAL):
            asyncio.get_running_loop().add_signal_handler(number, self._receive, number)

    def _receive(self, number: signal.Signals) -> None:
        """Handles a stop signal, and records whether it means a shutdown of the host."""
        self._is_shutdown = self._is_shutdown or number == SHUTDOWN_SIGNAL
        self.received.set()

    async def is_shutdown(self) -> bool:
        """Whether the host goes down. systemd sends the same signal for that as for a restart."""
        return self._is_shutdown or await _systemd_is_stopping()


async def _systemd_is_stopping() -> bool:
    if not _SYSTEMD_RUNS.is_dir():
        return False
    try:
        process = await asyncio.create_subprocess_exec(
            "systemctl", "is-system-running", stdout=asyncio.subprocess.PIPE
        )
        try:
            async with asyncio.timeout(SYSTEMD_SECONDS):
                state, _ = await process.communicate()
        except TimeoutError:
            process.kill()
            raise
    except OSError as error:
        log.warning("cannot ask systemd whether the host shuts down; assuming a restart", error=repr(error))
        return False
    return state.strip() == b"stopping"


async def depart(swarm: SwarmNode | None, *, is_shutdown: bool, restart_grace: timedelta) -> None:
    """Announces a shutdown or restart, and hands leadership over. Call it before the node is stopped."""
    if swarm is None or swarm.error:
        return
    if is_shutdown:
        await _evacuate(swarm)
    elif restart_grace:
        grace_ns = restart_grace // timedelta(microseconds=1) * 1000
        if await _announce(swarm.agent, pb.Departure(restart_grace_ns=grace_ns)):
            log.info("the leader waits for this daemon's restart", seconds=restart_grace.total_seconds())
    if swarm.manager is not None:
        await _step_down(swarm.manager)


async def _announce(agent: Agent, departure: pb.Departure) -> bool:
    """Announces a restart or shutdown to the leader, and returns whether it was confirmed in time."""
    if agent.why_not_ready and not agent.is_connected:
        return False
    agent.announce(departure)
    # Also after a long time without a leader: one may just have come back, while the agent is in its backoff.
    await _wait_until(lambda: agent.is_announced, ANNOUNCE_SECONDS)
    if not agent.is_announced:
        log.warning("no leader has confirmed that this daemon stops; the node may count as failed")
    return agent.is_announced


async def _evacuate(swarm: SwarmNode) -> None:
    """Announces the host's shutdown, waits for its tasks to move away, and reports the node as down."""
    agent = swarm.agent
    if not await _announce(agent, pb.Departure(is_shutdown=True)):
        return
    log.info("the host shuts down; waiting for its tasks to leave", seconds=EVACUATE_SECONDS)

    def is_done() -> bool:
        # Without this manager, the others may be too few to start the replacements.
        manager = swarm.manager
        return agent.is_idle and not (
            manager and _has_starting_replacement(manager.store.view, swarm.identity.node_id)
        )

    await _wait_until(lambda: is_done() or agent.cut_off_seconds > ANNOUNCE_SECONDS, EVACUATE_SECONDS)
    if not agent.is_idle:
        log.warning("some tasks have not ended yet; they end with the host")
    await agent.stop()
    with suppress(SwarmletError):
        await agent.report_down(SHUT_DOWN)


def _has_starting_replacement(view: Tables, node_id: str) -> bool:
    """Whether a task of this node has a first successor that is still on its way to being ready."""
    for old in view.tasks.find("node", node_id):
        if not old.slot or old.one_off:
            continue
        later = successors_of(old, view.tasks.find("slot", (old.service_id, old.slot, "")))
        # With more than one, the first has failed: a service that keeps failing must not hold up the host.
        if len(later) == 1 and _is_starting(later[0]):
            return True
    return False


def _is_starting(task: pb.Task) -> bool:
    """Whether the task should run and is starting, rather than stuck without a suitable node."""
    has_no_node = task.status.state <= pb.TASK_STATE_PENDING and bool(task.status.err)
    return is_to_run(task.desired_state) and is_starting(task) and not has_no_node


async def _step_down(manager: Manager) -> None:
    """Hands leadership over, which saves the others the election timeout.

    Of two managers, the other could not lead alone.
    """
    from swarmlet.node.manager.membership import hand_over

    raft = manager.raft
    if raft.is_leader and len(raft.members) > 2:
        with suppress(SwarmletError):
            await hand_over(raft, {member.node_id for member in raft.members})


async def _wait_until(is_true: Callable[[], bool], seconds: float) -> None:
    """Waits until the condition holds, or `seconds` have passed, without raising.

    Polls, since the conditions span the agent, its tasks and the store.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            while not is_true():  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)
