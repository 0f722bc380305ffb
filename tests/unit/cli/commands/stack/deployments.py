"""Deploys a stack through the command line."""

from tests.unit.cli.cluster import Cluster

SHOP = """
services:
  web:
    image: web:1
    networks: [front, proxy]
    configs: [conf, shared]
    secrets: [key]
    depends_on: {db: {condition: service_healthy}}
  db: {image: db:1, networks: [front]}
networks: {front: , proxy: {external: true}}
configs: {conf: {content: one}, shared: {external: true}}
secrets: {key: {environment: KEY}}
"""
ENVIRONMENT = {"KEY": "hidden"}


def deploy(cluster: Cluster, text: str = SHOP, *flags: str, fails: bool = False) -> str:
    """Deploys `text` as the stack "shop", and returns the output, errors included."""
    result = cluster.run("stack", "deploy", *flags, "-c", "-", "shop", input=text, env=ENVIRONMENT)
    assert (result.exit_code != 0) == fails, result.output
    return result.output
