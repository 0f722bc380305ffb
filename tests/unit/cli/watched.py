"""Feeds watch events to a `Convergence` as a waiting command does, without a daemon."""

import io

from swarmlet.api import pb
from swarmlet.cli.output.screen import PlainDisplay
from swarmlet.cli.wait.progress import OneService
from swarmlet.convergence.convergence import Convergence
from swarmlet.convergence.goal import Goal
from swarmlet.convergence.timeout import WaitTimeout
from tests.unit.cli.fakes import SERVICE_ID, seen


class Watched:
    """A Convergence and the lines that it prints."""

    def __init__(
        self,
        *nodes: pb.Node,
        version: int = 0,
        revision: int = 1,
        timeout: WaitTimeout | None = None,
        is_changed: bool = True,
        wall_clock: float = 0,
    ) -> None:
        self._out = io.StringIO()
        self._drawing = OneService(PlainDisplay(self._out))
        change = pb.Service(
            id=SERVICE_ID, version=pb.Version(index=version), spec_version=pb.Version(index=revision)
        )
        self.nodes = {node.id: node for node in nodes}
        self.convergence = Convergence(
            Goal(change, is_changed=is_changed),
            timeout or WaitTimeout(),
            lambda: self.nodes,
            wall_clock=lambda: wall_clock,
        )
        self.now = 1000.0

    def see(self, *objects: pb.Service | pb.Task, after: float = 0) -> bool:
        """Applies the changes `after` seconds later, and returns whether the wait is over."""
        self.now += after
        for event in seen(*objects).events:
            self.convergence.take(event)
        if not self.convergence.is_known:
            return False
        status = self.convergence.evaluate(self.now)
        self._drawing.draw(status)
        return status.is_over

    @property
    def text(self) -> str:
        return self._out.getvalue()
