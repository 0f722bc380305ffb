from tests.unit.cli.conftest import cluster, daemon, objects  # noqa: F401
