import subprocess
import sys
from pathlib import Path

import pytest

from tests.freeport import free_port

COUNT = 1000


@pytest.mark.integration
def test_no_port_is_returned_twice_within_or_across_processes():
    program = f"from tests.freeport import free_port; print(*(free_port() for _ in range({COUNT})))"

    own = [free_port() for _ in range(COUNT)]
    others = subprocess.check_output([sys.executable, "-c", program], cwd=Path(__file__).parents[3]).split()

    assert len({*own, *map(int, others)}) == 2 * COUNT
