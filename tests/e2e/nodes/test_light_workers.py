"""A worker loads no code of managers, the dashboard or Compose until it is promoted."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import swarmlet
from swarmlet.lab import cluster, layout
from tests.e2e.labs import Commands, Daemons

NOT_ON_WORKERS = re.compile(
    r"(swarmlet\.(manager|node\.manager|raft|store|control|dashboard|monitoring|compose|stacks?|admission"
    r"|backups|https\.(certificates|control|validation|router\.(assignments|controller)))"
    r"|pysyncobj|cronsim|yaml|lexicon|dns)(\.|$)"
)
SHARED = {
    # To serve the operations of managers with a refusal, on the local socket and to Docker's clients.
    *("swarmlet.control", "swarmlet.control.serving", "swarmlet.control.streams"),
    "swarmlet.control.serving.not_manager",
    "swarmlet.control.serving.grpc",
    "swarmlet.control.interface",
    "swarmlet.control.serving.quorum_errors",
    "swarmlet.control.serving.frontend",
    "swarmlet.control.streams.event_mapping",
    "swarmlet.control.filters",
    "swarmlet.control.serving.forwarding",
    # The agent's part in a backup.
    *("swarmlet.backups", "swarmlet.backups.dump_pipe"),
    *("swarmlet.backups.restic", "swarmlet.backups.restic.frames"),
    # Definitions of objects and their changes.
    *("swarmlet.store", "swarmlet.store.tables", "swarmlet.store.watch"),
    *("swarmlet.store.authors", "swarmlet.store.history"),
}
UNUSED_WITH_CONTAINERS = {"rich", "prometheus_client", "swarmlet.runtime.process.runtime"}
"""Each would cost a worker from a third of a MiB to several."""


def of_managers(modules: Iterable[str]) -> list[str]:
    return sorted(name for name in modules if NOT_ON_WORKERS.match(name) and name not in SHARED)


def test_a_workers_container_metrics_and_client_modules_import_no_manager_code() -> None:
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


def test_a_daemon_with_containers_loads_only_what_it_uses(tmp_path: Path) -> None:
    """Its start fails at the state directory, after the imports. Then it loads what containers need."""
    program = """if True:
        import json, os, sys
        from swarmlet.cli.root import cli

        def report(_status):
            import swarmlet.network.dataplane, swarmlet.runtime.docker.runtime
            print(json.dumps([name for name, module in sys.modules.items() if module]))

        os._exit = report
        cli.main(sys.argv[1:])
    """
    options = ["--state-dir", "/dev/null/state", "--socket", str(tmp_path / "socket")]

    output = subprocess.check_output([sys.executable, "-c", program, "daemon", *options])

    assert UNUSED_WITH_CONTAINERS.intersection(json.loads(output)) == set()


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
