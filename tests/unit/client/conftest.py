from tests.unit.cli.fixtures import (
    cluster,  # noqa: F401
    daemon,  # noqa: F401
    objects,  # noqa: F401
)
