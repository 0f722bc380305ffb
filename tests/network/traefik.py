"""Traefik as the router of a lab of hosts."""

import os

from swarmlet.lab import cluster, router_image
from tests.engine.engine import EngineMissing

IMAGE = router_image.IMAGE
_INSTALLED = "/var/cache/swarmlet/traefik"


def program():
    """Returns the path of Traefik. Raises EngineMissing."""
    found = router_image.find_program(f"{_INSTALLED}/bin:{os.environ.get('PATH', '')}")
    if found is None:
        raise EngineMissing(f"no Traefik: micromamba create -p {_INSTALLED} -c conda-forge traefik")
    return found


def use_as_router(commands):
    """Puts the image on all engines of the lab, and has the swarm use it."""
    router_image.load(cluster.Lab.load(commands.directory), program())
    commands.swarmlet("swarm", "update", "--router-image", IMAGE)
