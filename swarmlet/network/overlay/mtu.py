"""Changes the MTU of interfaces that containers and the ingress namespace already have. Blocking."""

from collections.abc import Mapping
from contextlib import closing, suppress
from pathlib import Path

from swarmlet.api.errors import NotFound
from swarmlet.network.netlink import links
from swarmlet.network.netlink.namespaces import Namespace
from swarmlet.network.netlink.rtnetlink import RouteSocket
from swarmlet.network.overlay_spec import OverlayFailed


def set_mtus(sandbox: Path, mtus: Mapping[str, int]) -> None:
    """Sets the MTUs in a namespace.

    `mtus`: by the interfaces' MAC addresses. Raises OverlayFailed or OSError.
    """
    # The container may have ended meanwhile.
    with suppress(NotFound), closing(Namespace(sandbox)) as inside:
        inside.call(lambda: _set_mtus(mtus))


def _set_mtus(mtus: Mapping[str, int]) -> None:
    with RouteSocket() as kernel:
        link_mtus = (
            (link, mtus.get(link.mac.hex(":"), link.mtu)) for link in links.list_links(kernel).values()
        )
        refusals = kernel.apply([links.set_mtu(link, mtu) for link, mtu in link_mtus if link.mtu != mtu])
    if refusals:
        raise OverlayFailed(str(refusals[0]))
