"""The control of a daemon that is not a manager: refuses every request about the cluster.

The texts are Docker's, with the name of our command.
"""

from collections.abc import Callable

from swarmlet.api.errors import FailedPrecondition, Unavailable
from swarmlet.control.interface import ControlInterface, Operation

NOT_IN_SWARM = (
    'This node is not a swarm manager. Use "swarmlet swarm init" or "swarmlet swarm join" '
    "to connect this node to swarm and try again."
)
WORKER = (
    "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. "
    "Please run this command on a manager node or promote the current node to a manager."
)
MANAGER_NOT_READY = (
    "This node is not a swarm manager. Manager is being prepared or has trouble connecting to the cluster."
)
LOCKED = (
    "Swarm is encrypted and needs to be unlocked before it can be used. "
    'Please use "swarmlet swarm unlock" to unlock it.'
)


class NotManagerControl(ControlInterface):
    """The control API of a node that is not a manager: refuses every request.

    Raises Unavailable if waiting may help, FailedPrecondition if the user has to act.
    """

    def __init__(self, reason: str) -> None:
        self._reason = reason

    def _handler[Q, A](self, operation: Operation[Q, A]) -> Callable[[Q], A]:
        """Returns a method that refuses every request."""
        kind = Unavailable if self._reason == MANAGER_NOT_READY else FailedPrecondition

        def refuse(_: Q) -> A:
            raise kind(self._reason)

        return refuse
