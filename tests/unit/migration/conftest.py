from tests.unit.cli.fixtures import (
    cluster,  # noqa: F401
    objects,  # noqa: F401
    servers,  # noqa: F401
)
