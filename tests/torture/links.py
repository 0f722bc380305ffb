"""Cutting one pair of a lab's nodes, in both directions or in one: what `lab cut` does not do.

On loopback a node listens on its own address and calls from 127.0.0.1, so packets are
known by the control group of the socket on one side and the address of the node on the
other. Needs what `lab cut` needs. One nftables table per lab, two chains per cut pair.
Blocking.
"""

import subprocess
from pathlib import Path

from swarmlet.lab import partitions
from swarmlet.lab.layout import NodeLayout

_DEPTH = 1
_CGROUP_ROOT = Path("/sys/fs/cgroup")
"""Where nft looks groups up by path."""


def cut_pair(lab_id: str, one: NodeLayout, other: NodeLayout, *, one_way: bool) -> None:
    """Drops what `one` sends to `other`, and without `one_way` also the opposite."""
    rules: dict[str, list[str]] = {"output": [], "input": []}
    for sender, receiver in [(one, other)] if one_way else [(one, other), (other, one)]:
        rules["output"].append(f"{_of(lab_id, sender)} ip daddr {receiver.address} drop")
        rules["input"].append(f"{_of(lab_id, receiver)} ip saddr {sender.address} drop")
    chains = "".join(
        f" chain {_chain(one, other, hook)} {{\n"
        f"  type filter hook {hook} priority raw - 10; policy accept;\n"
        + "".join(f"  {line}\n" for line in lines)
        + " }\n"
        for hook, lines in rules.items()
    )
    _nft(f"table inet {_table(lab_id)} {{\n{chains}}}\n")


def heal_pair(lab_id: str, one: NodeLayout, other: NodeLayout) -> None:
    chains = [_chain(one, other, hook) for hook in ("output", "input")]
    _nft("".join(f"delete chain inet {_table(lab_id)} {chain}\n" for chain in chains))


def heal_all(lab_id: str) -> None:
    # Declared first, so that deleting a table that is not there succeeds.
    _nft(f"table inet {_table(lab_id)} {{}}\ndelete table inet {_table(lab_id)}\n")


def _table(lab_id: str) -> str:
    return f"swarmlet_torture_{lab_id}"


def _chain(one: NodeLayout, other: NodeLayout, hook: str) -> str:
    return f"{one.name}_{other.name}_{hook}"


def _of(lab_id: str, node: NodeLayout) -> str:
    """Matches packets of the node's sockets."""
    path = partitions.group_path(lab_id, node.name)
    assert path is not None
    return f'socket cgroupv2 level {_DEPTH} "{path.relative_to(_CGROUP_ROOT)}"'


def _nft(script: str) -> None:
    subprocess.run(["nft", "-f", "-"], input=script, check=True, capture_output=True, text=True)
