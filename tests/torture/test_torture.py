"""`python -m tests.torture` detects real daemons that lose acknowledged writes."""

import random
import tempfile
from pathlib import Path

import pytest

from tests.torture.disks import DiskMissing
from tests.torture.final_checks import check_registers
from tests.torture.power_cuts import lose_power
from tests.torture.rig import Settings, rig

CALM_TIMEOUT_SECONDS = 60.0
"""Machines that run tests are busy."""
UNTRUE_SYNC = """
import os
true_sync = os.fdatasync
os.fdatasync = lambda descriptor: None if os.path.exists({lying!r}) else true_sync(descriptor)
"""
"""Loaded by every Python of the daemons."""


@pytest.mark.root
@pytest.mark.timeout(300)
async def test_power_cuts_find_a_log_that_is_not_synced(monkeypatch: pytest.MonkeyPatch) -> None:
    with tempfile.TemporaryDirectory(prefix="swtort-", dir="/tmp") as modules:
        lying = Path(modules, "lying")
        Path(modules, "sitecustomize.py").write_text(UNTRUE_SYNC.format(lying=str(lying)))
        monkeypatch.setenv("PYTHONPATH", modules, prepend=":")

        try:
            settings = Settings(seed=1, workers=0, calm_seconds=CALM_TIMEOUT_SECONDS)
            async with rig(settings, with_disks=True) as made:
                lying.touch()
                async with made.clients(2, random.Random(1)):
                    await made.check_writes_are_accepted()
                await lose_power(made, made.managers)
                for name in made.managers:
                    await made.start(name)
                await check_registers(made)
        except DiskMissing as reason:
            pytest.skip(str(reason))

    assert any("lost although acknowledged" in text for text in made.violations), made.violations
