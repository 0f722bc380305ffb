"""Translates pyroute2's netlink errors into BalancerFailed."""

from collections.abc import Iterator
from contextlib import contextmanager

from pyroute2 import IPRoute
from pyroute2.netlink.exceptions import NetlinkError

from swarmlet.network.virtual_services import BalancerFailed


@contextmanager
def netlink(what: str) -> Iterator[IPRoute]:
    """A socket in the thread's namespace. Raises BalancerFailed when the kernel refuses `what`."""
    try:
        with IPRoute() as kernel:
            yield kernel
    except NetlinkError as error:
        raise BalancerFailed(f"the kernel refused {what}: {error}") from error
