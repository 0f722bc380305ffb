"""What a long run measures after each round, and how much each may grow in the last third."""

from collections import Counter
from contextlib import suppress

import psutil

from swarmlet.lab.cluster import Lab
from tests.e2e.labs import Commands
from tests.long_run.acts import AGEING, MANAGER

# Counts get less than a leak of one object in each round would add.
GROWTH_MAX = {
    # A manager's swings by more than 10 from round to round, as it keeps the memory that it has freed.
    "memory, MiB": 8,
    "open files": 4,
    # Pools start another thread only when all of theirs are busy.
    "threads": 4,
    # Pushed images are kept for an hour.
    "snapshot, KiB": 64,
    # The journal is emptied at each snapshot.
    "state directory, KiB": 512,
}
OBJECTS_GROWTH_MAX = 3

_HOST_OBJECTS = """
namespaces=$(awk '$3 == "nsfs" {print $2}' /proc/mounts)
echo "$namespaces" | sed 's/.*/namespaces/'
sed 's/.*/mounts/' /proc/mounts
for namespace in /proc/self/ns/net $namespaces; do
  nsenter --net=$namespace sh -c '
    ip -o link | sed "s/.*/links/"
    ip -o address | sed "s/.*/addresses/"
    { ip route show table all; ip rule; } | sed "s/.*/routes and their rules/"
    { ip neighbour show nud permanent; bridge fdb | grep " dst "; } | sed "s/.*/forwarding entries/"
    nft list ruleset 2>/dev/null | sed "s/.*/lines of nftables/"'
done
ls -d /proc/[0-9]* | sed 's/.*/processes/'
docker ps -aq | sed 's/.*/containers/'
docker network ls -q | sed 's/.*/networks of engines/'
docker volume ls -q | sed 's/.*/volumes/'
"""
"""Prints a line with its kind for each object on a host."""


def growth_max(gauge: str) -> float:
    return GROWTH_MAX.get(gauge.partition(": ")[2], OBJECTS_GROWTH_MAX)


def measure(commands: Commands, recent_pushes: int) -> dict[str, float]:
    """The values by "where: what"."""
    lab = Lab.load(commands.directory)
    values: dict[str, float] = Counter()
    for name in AGEING:
        values.update({f"{name}: {what}": value for what, value in _daemon(lab, name).items()})
        images = commands.lab("exec", name, "--", "docker", "images", "-q").split()
        values[f"{name}: older images"] = len(images) - recent_pushes
    values["swarm: older images"] = len(commands.rows("image", "ls")) - recent_pushes
    # Summed, because tasks move between hosts.
    for node in lab.layout.nodes:
        kinds = commands.lab("exec", node.name, "--", "sh", "-c", _HOST_OBJECTS).splitlines()
        values.update(f"hosts: {kind}" for kind in kinds)
    for kind in ("service", "network", "secret", "config"):
        values[f"swarm: {kind}s"] = len(commands.rows(kind, "ls"))
    services = commands.swarmlet("service", "ls", "-q").split()
    values["swarm: tasks"] = len(commands.rows("service", "ps", *services))
    (snapshot,) = lab.layout.node(MANAGER).state_dir.rglob("snapshot")
    values["swarm: snapshot, KiB"] = snapshot.stat().st_size / 1024
    return dict(values)


def _daemon(lab: Lab, name: str) -> dict[str, float]:
    daemon = min(map(psutil.Process, lab.daemon_pids(name)), key=psutil.Process.create_time)
    memory = daemon.memory_info()
    sizes = []
    for path in lab.layout.node(name).state_dir.rglob("*"):
        with suppress(FileNotFoundError):
            sizes.append(path.lstat().st_size)
    return {
        # Without the pages of files, which come and go with the machine's other work.
        "memory, MiB": (memory.rss - memory.shared) / 2**20,
        "open files": daemon.num_fds(),
        "threads": daemon.num_threads(),
        "files of state": len(sizes),
        "state directory, KiB": sum(sizes) / 1024,
    }
