"""Removes and adds elements of nftables' maps and sets in one transaction.

Through pyroute2, because libnftables reads all elements before it deletes one, and the kernel needs only the
keys.
"""

import socket
from collections.abc import Iterable, Sequence
from functools import lru_cache

from pyroute2.netlink import NETLINK_NETFILTER, NLM_F_CREATE
from pyroute2.netlink.nfnetlink import NFNL_SUBSYS_NFTABLES, nfgen_msg
from pyroute2.netlink.nfnetlink.nftsocket import NFT_MSG_DELSETELEM, NFT_MSG_NEWSETELEM, nft_set_elem_list_msg

from swarmlet.network.netlink.rtnetlink import NetlinkRequest, RouteSocket, encode, nested
from swarmlet.network.virtual_services import BalancerFailed

type Element = tuple[str, bytes, bytes | str]
"""Map or set, key, and its data: a value, the name of a chain to go to, or nothing in a set."""

_BEGIN, _END = (
    NetlinkRequest(kind, 0, encode(nfgen_msg, res_id=NFNL_SUBSYS_NFTABLES), "a transaction")
    for kind in (16, 17)
)
_GOTO = -4
_ELEMENTS_PER_MESSAGE_MAX = 256


def is_chained_map(name: str) -> bool:
    """Whether packets are looked up in this map only after an element of another map has led them there.

    When that element changes, packets on their way may have found the old one. So the elements that it led
    to have to stay until the next change.
    """
    return name.startswith("backends_")


def exchange(
    table: str, out: Sequence[Element], into: Sequence[Element], *, family: int = socket.AF_INET
) -> None:
    """Removes `out`, then adds `into`, in the calling thread's namespace. `family`: the table's.

    Raises BalancerFailed if the kernel refuses any part; then nothing has changed.
    """
    changes = []
    for command, flags, elements in ((NFT_MSG_DELSETELEM, 0, out), (NFT_MSG_NEWSETELEM, NLM_F_CREATE, into)):
        for name, part in _batches(elements):
            payload = _payload(family, table, name, part)
            changes.append(
                NetlinkRequest(NFNL_SUBSYS_NFTABLES << 8 | command, flags, payload, f"changing {name}")
            )
    try:
        with RouteSocket(NETLINK_NETFILTER) as kernel:
            refusals = kernel.apply_together([_BEGIN, *changes, _END])
    except OSError as error:
        raise BalancerFailed(f"cannot send changes to nftables: {error}") from error
    if refusals:
        raise BalancerFailed(f"nftables refused a change of its maps: {refusals[0].text}")


def _batches(elements: Sequence[Element]) -> Iterable[tuple[str, tuple[Element, ...]]]:
    """Groups the elements by map or set, in batches that fit one netlink message."""
    by_name: dict[str, list[Element]] = {}
    for element in elements:
        by_name.setdefault(element[0], []).append(element)
    for name, group in by_name.items():
        for start in range(0, len(group), _ELEMENTS_PER_MESSAGE_MAX):
            yield name, tuple(group[start : start + _ELEMENTS_PER_MESSAGE_MAX])


@lru_cache(64)
def _payload(family: int, table: str, name: str, elements: tuple[Element, ...]) -> bytes:
    """Encodes a change of set elements. Cached, since all containers on a network get the same change."""
    attrs = {
        "NFTA_SET_ELEM_LIST_TABLE": table,
        "NFTA_SET_ELEM_LIST_SET": name,
        "NFTA_SET_ELEM_LIST_ELEMENTS": [_element(key, data) for _, key, data in elements],
    }
    return encode(nft_set_elem_list_msg, attrs, nfgen_family=family)


def _element(key: bytes, data: bytes | str) -> object:
    """Builds the netlink attribute of one element. A string as `data` is a chain to go to."""
    attrs = {"NFTA_SET_ELEM_KEY": nested({"NFTA_DATA_VALUE": key})}
    if isinstance(data, str):
        verdict = nested({"NFTA_VERDICT_CODE": _GOTO, "NFTA_VERDICT_CHAIN": data})
        attrs["NFTA_SET_ELEM_DATA"] = nested({"NFTA_DATA_VERDICT": verdict})
    elif data:
        attrs["NFTA_SET_ELEM_DATA"] = nested({"NFTA_DATA_VALUE": data})
    return nested(attrs)
