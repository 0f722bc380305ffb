from tests.unit.cli.fixtures import cluster, daemon, objects, servers

__all__ = ["cluster", "daemon", "objects", "servers"]
