"""How long a rolling update of six containers on an overlay takes, by Swarmlet and by Docker's swarm.

Each has three managers with an engine of their own. The same client sends both the same requests of Docker's
API, in turns. An update is over when its status says so, and only its six tasks run. Needs root.
"""

import argparse
import asyncio
import statistics
from contextlib import ExitStack, closing
from time import monotonic, sleep
from typing import Any

import docker
from docker.types import ContainerSpec, ServiceMode, TaskTemplate, UpdateConfig

from benchmarks.harness import Report, run
from tests.clusters.docker_swarm import fresh_swarm
from tests.clusters.overlay_lab import overlay_lab
from tests.engine.engine import root_file_system

# It ends as soon as it is told to, as a server does.
COMMAND = ("sh", "-c", "trap exit TERM; sleep 3600 & wait")
REPLICAS = 6
PARALLELISM = 2
MONITOR_NS = 10**9
POLL_SECONDS = 0.1
TIMEOUT_SECONDS = 180.0


class Service:
    """Its methods block."""

    def __init__(self, api: Any, image: str) -> None:
        self._api = api
        self._image = image
        self._revision = 0
        api.create_network("front", driver="overlay")
        mode = ServiceMode("replicated", REPLICAS)
        self._id = api.create_service(self._template(), name="web", mode=mode)["ID"]
        self._wait()

    def update(self, config: UpdateConfig) -> float:
        """Returns the seconds that it took."""
        self._revision += 1
        version = self._api.inspect_service(self._id)["Version"]["Index"]
        began = monotonic()
        self._api.update_service(
            self._id, version, self._template(), update_config=config, fetch_current_spec=True
        )
        self._wait()
        return monotonic() - began

    def _template(self) -> TaskTemplate:
        container = ContainerSpec(self._image, list(COMMAND), env=[f"REVISION={self._revision}"])
        return TaskTemplate(container, networks=["front"])

    def _wait(self) -> None:
        deadline = monotonic() + TIMEOUT_SECONDS
        while not self._has_converged():
            if monotonic() > deadline:
                raise TimeoutError(f"revision {self._revision} has not converged at {self._api.base_url}")
            sleep(POLL_SECONDS)

    def _has_converged(self) -> bool:
        if (
            self._revision
            and self._api.inspect_service(self._id).get("UpdateStatus", {}).get("State") != "completed"
        ):
            return False
        tasks = self._api.tasks({"service": self._id})
        running = [
            task["Spec"]["ContainerSpec"]["Env"] for task in tasks if task["Status"]["State"] == "running"
        ]
        return running == [[f"REVISION={self._revision}"]] * REPLICAS


def compare(
    engines: list[str], managers: dict[str, str], options: argparse.Namespace, report: Report
) -> None:
    """Blocks. `engines` and the values of `managers` are URLs."""
    with ExitStack() as clients:

        def connect(url: str) -> Any:
            return clients.enter_context(closing(docker.APIClient(url, version="auto")))

        first, *others = map(connect, engines)
        first.import_image_from_data(root_file_system())
        # By its id, which neither side pulls: Docker waits 15 s for a registry that does not respond.
        (image,) = first.images(quiet=True)
        for engine in others:
            list(engine.load_image(first.get_image(image)))
        services = {name: Service(connect(url), image) for name, url in managers.items()}
        for order, target in (("stop-first", 0.5), ("start-first", 1.1)):
            config = UpdateConfig(parallelism=options.parallelism, monitor=MONITOR_NS, order=order)
            rounds = [
                [service.update(config) for service in services.values()] for _ in range(options.rounds)
            ]
            ours, theirs = zip(*rounds, strict=True)
            report.spread(f"{order}, Swarmlet", ours)
            report.spread(f"{order}, Docker Swarm", theirs)
            report.figure(
                f"{order}, ratio", statistics.median(ours) / statistics.median(theirs), at_most=target
            )


async def measure(options: argparse.Namespace, report: Report) -> None:
    async with fresh_swarm() as swarm, overlay_lab(managers=3, workers=0) as lab:
        engines = [host.machine.engine_url for host in swarm.hosts]
        managers = {"ours": f"unix://{lab.layout.nodes[0].docker_socket}", "theirs": engines[0]}
        engines += [f"unix://{node.directory / 'docker.sock'}" for node in lab.layout.nodes]
        await asyncio.to_thread(compare, engines, managers, options, report)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.update_time", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--parallelism", type=int, default=PARALLELISM)
    raise SystemExit(run("update_time", measure, parser))
