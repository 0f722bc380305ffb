"""Allocates subnets, ports and addresses to networks, services and tasks before tasks are scheduled.

`allocator` is the controller; the other modules compute what it commits. None talks to a node.
"""


class AllocationError(Exception):
    """Something cannot be allocated at the moment; the tasks that wait for it show the text."""


class AllocationPending(AllocationError):
    """A required network is about to be created or allocated. Has no text, so tasks wait without an error."""


class AddressesExhausted(AllocationError):
    """A network has no free address."""

    def __init__(self, message: str, network_id: str) -> None:
        super().__init__(message)
        self.network_id = network_id
