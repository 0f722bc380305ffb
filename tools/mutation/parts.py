"""The parts of the core from which a sample is drawn, and the tests that meet their mutants."""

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


_MANAGER_TESTS = ("calls", "images", "volumes/test_marks.py")
_STORIES = (
    "cluster/test_clock_steps",
    "cluster/test_cluster_scenarios",
    "cluster/test_engine_scenarios",
    "cluster/test_partial_cuts",
    "data/test_paths",
    "data/test_volume_moves",
    "services/test_following",
    "services/test_rejections",
    "services/test_stopping",
)
_KERNEL_TESTS = (
    "ingress/test_backend_change",
    "ingress/test_host_programs",
    "ingress/test_ingress",
    "ingress/test_ingress_filter",
    "ingress/test_ingress_upkeep",
    "ingress/test_ipv6_ports",
    "kernel/test_forwarded",
    "kernel/test_iptables",
    "kernel/test_nftables",
    "kernel/test_ruletable",
    "kernel/test_sandbox",
    "overlay/test_dns_fallback",
    "overlay/test_encryption",
    "overlay/test_overlay",
    "overlay/test_overlay_repair",
)
PARTS = {
    "planning": Part(
        sources=(
            "raft",
            "manager/orchestrator",
            "manager/scheduler",
            "manager/returning_tasks.py",
            "placement/overlap.py",
            "rules/tasks/slot_tasks.py",
        ),
        tests=(
            "unit/raft",
            "unit/manager",
            "unit/control",
            "unit/placement",
            "unit/rules/nodes",
            "unit/https",
            "unit/backups",
            "sim/stories",
        ),
    ),
    "execution": Part(
        sources=(
            "agent",
            "manager/dispatcher",
            "network",
            "control",
            "https/agent",
            "https/control",
            "https/router/assignments.py",
            "https/validation",
            "backups/control.py",
            "backups/dump_pipe.py",
            "backups/exports.py",
            "backups/repository.py",
            "backups/restore",
            "backups/snapshots.py",
            "backups/validation.py",
        ),
        tests=(
            *(
                f"unit/{name}"
                for name in ("agent", "network", "control", "manager/dispatcher", "https", "backups")
            ),
            # Their callers.
            *(
                f"unit/{name}"
                for name in ("cli/commands", "dashboard", "engineapi", "stack", "node/host", "node/metrics")
            ),
            *(f"unit/manager/{name}" for name in _MANAGER_TESTS),
            *(f"sim/stories/{name}.py" for name in _STORIES),
        ),
        root_tests=[f"network/{name}.py" for name in _KERNEL_TESTS],
    ),
}


def _files(root: str, names: Sequence[str], pattern: str) -> list[str]:
    paths = [Path(root, name) for name in names]
    return sorted(str(file) for path in paths for file in (path.rglob(pattern) if path.is_dir() else [path]))
