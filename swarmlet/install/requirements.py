"""The refusals that `system install` and the checks through ssh share. Imports nothing of a node."""

OLD_KERNEL = "Linux 5.3 or newer is required; this kernel is {release}"
SNAP_ENGINE = (
    "the Docker Engine is the snap's, whose confinement keeps the router from starting. Save its volumes, "
    'run "snap remove docker", and install the package docker.io or docker-ce'
)
