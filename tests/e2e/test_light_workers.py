"""A worker loads no code of managers, the dashboard or Compose until it is promoted."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import swarmlet
from swarmlet.lab import cluster, layout
from tests.e2e.conftest import Commands, Daemons

NOT_ON_WORKERS = re.compile(
    r"(swarmlet\.(manager|raft|store|control|dashboard|compose|stacks?)"
    r"|pysyncobj|cronsim|yaml|lexicon|dns)(\.|$)"
)
SHARED = {
    # To serve the operations of managers with a refusal, on the local socket and to Docker's clients.
    "swarmlet.control",
    "swarmlet.control.not_manager",
    "swarmlet.control.grpc",
    "swarmlet.control.interface",
    "swarmlet.control.quorum_errors",
    "swarmlet.control.frontend",
    "swarmlet.control.event_mapping",
    "swarmlet.control.filters",
    "swarmlet.control.forwarding",
    # Definitions of objects and their changes.
    *("swarmlet.store", "swarmlet.store.tables", "swarmlet.store.watch"),
    *("swarmlet.store.authors", "swarmlet.store.history"),
}


def of_managers(modules: Iterable[str]) -> list[str]:
    return sorted(name for name in modules if NOT_ON_WORKERS.match(name) and name not in SHARED)


def test_what_a_worker_loads_for_containers_metrics_and_clients_has_no_code_of_managers() -> None:
    loaded = [
        "swarmlet.cli.daemon_commands",
        "swarmlet.cli.commands.service.group",
        "swarmlet.cli.commands.stack.group",
        "swarmlet.node.daemon",
        "swarmlet.node.metrics.exposition",
        "swarmlet.runtime.docker.runtime",
        "swarmlet.network.dataplane",
        "swarmlet.network.balancer.factory",
        "swarmlet.engineapi.application",
        "swarmlet.transport.http",
    ]
    imports = "; ".join(f"import {name}" for name in loaded)

    listed = subprocess.check_output([sys.executable, "-c", f"import sys; {imports}; print(*sys.modules)"])

    assert of_managers(listed.decode().split()) == []


def test_a_daemon_loads_only_the_parts_of_libraries_that_it_asks_for() -> None:
    program = """if True:
        import sys
        from swarmlet.node.memory import skip_unused_imports
        skip_unused_imports()
        import swarmlet.network.dataplane, swarmlet.runtime.docker.runtime
        assert not sys.modules.get("pyroute2.ndb") and not sys.modules.get("charset_normalizer")
        from pyroute2 import IPVS, IPRoute
        assert IPRoute is sys.modules["pyroute2.iproute"].IPRoute
    """

    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)

    assert (done.returncode, done.stderr) == (0, "")


def test_a_worker_loads_the_code_of_managers_when_it_is_promoted(short_tmp: Path) -> None:
    commands = Commands(short_tmp / "lab")
    size = ("--runtime", "process", "--managers", "1", "--workers", "1")
    subprocess.run(
        [*cluster.program(), "lab", "up", *size, "--dir", str(commands.directory)],
        env={**os.environ, "PYTHONPROFILEIMPORTTIME": "1"},
        capture_output=True,
        check=True,
    )

    def imported() -> list[str]:
        log = layout.load(commands.directory).node("worker1").log.read_text()
        return of_managers(re.findall(r"^import time: .*\| +(\S+)$", log, re.MULTILINE))

    try:
        commands.use_live_manager()
        commands.create("both", replicas=2)
        commands.swarmlet("system", "info", node="worker1")
        assert imported() == []

        commands.swarmlet("node", "promote", "worker1")
        commands.until(
            lambda: "Is Manager: true" in commands.swarmlet("system", "info", node="worker1"), "a manager"
        )
        assert "swarmlet.manager.controllers" in imported()
    finally:
        commands.lab("down")


def test_a_daemon_does_not_load_the_code_of_another_version(daemons: Daemons, tmp_path: Path) -> None:
    package = tmp_path / "swarmlet"
    shutil.copytree(Path(swarmlet.__file__).parent, package)
    commands = daemons.ready("manager1", build=tmp_path)

    os.utime(package / "__init__.py")

    assert "restart the daemon" in commands.swarmlet("swarm", "init", fails=True)
    daemons.kill("manager1")
    daemons.ready("manager1", build=tmp_path).swarmlet("swarm", "init")
