"""The parts of the core from which a sample is drawn, and the tests that meet their mutants."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

NETLINK = Path("swarmlet/network/netlink")
"""Left out: it only words requests to the kernel, many of which need a kernel with IPVS or IPsec."""


@dataclass(frozen=True)
class Part:
    sources: Sequence[str]
    """Files and folders below `swarmlet`."""
    tests: Sequence[str]
    """Files and folders below `tests`."""
    root_tests: Sequence[str] = ()
    """Those that count only for root. They need no engine, and run the code in their own process."""

    def source_files(self) -> list[str]:
        return [
            file for file in _files("swarmlet", self.sources, "*.py") if NETLINK not in Path(file).parents
        ]

    def test_files(self) -> list[str]:
        return _files("tests", [*self.tests, *(self.root_tests if os.geteuid() == 0 else ())], "test_*.py")


_KERNEL_TESTS = (
    "backend_change",
    "dns_fallback",
    "encryption",
    "forwarded",
    "host_programs",
    "ingress",
    "ingress_filter",
    "ingress_upkeep",
    "iptables",
    "ipv6_ports",
    "nftables",
    "overlay",
    "overlay_repair",
    "ruletable",
    "sandbox",
)
PARTS = {
    "planning": Part(
        sources=(
            "raft",
            "manager/orchestrator",
            "manager/scheduler",
            "manager/returning_tasks.py",
            "placement/overlap.py",
            "rules/convergence/slot_tasks.py",
        ),
        tests=("unit/raft", "unit/manager", "unit/control", "sim/stories"),
    ),
    "execution": Part(
        sources=("agent", "manager/dispatcher", "network", "control"),
        tests=("unit/agent", "unit/manager/dispatcher", "unit/network", "unit/control"),
        root_tests=[f"network/test_{name}.py" for name in _KERNEL_TESTS],
    ),
}


def _files(root: str, names: Sequence[str], pattern: str) -> list[str]:
    paths = [Path(root, name) for name in names]
    return sorted(str(file) for path in paths for file in (path.rglob(pattern) if path.is_dir() else [path]))
