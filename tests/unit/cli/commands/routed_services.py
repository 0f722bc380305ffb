"""Creates and updates services with routes through the command line."""

from tests.unit.cli.cluster import Cluster


def create(cluster: Cluster, name, *flags):
    return cluster.run("service", "create", "--detach", "--no-resolve-image", "--name", name, *flags, "nginx")


def update(cluster: Cluster, name, *flags):
    return cluster.run("service", "update", "--detach", "--no-resolve-image", *flags, name)
