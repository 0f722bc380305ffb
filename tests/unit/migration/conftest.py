from tests.unit.cli.conftest import cluster, objects, servers  # noqa: F401
