"""Packs the checkout as a program that runs the steps of `node upgrade`; prints the temporary file's path."""

import sys
import tempfile
import zipfile
from pathlib import Path

checkout = Path(__file__).resolve().parents[4]
with (
    tempfile.NamedTemporaryFile(prefix="swarmlet-steps.", suffix=".pyz", delete=False) as file,
    zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED, strict_timestamps=False) as program,
):
    program.writestr("__main__.py", "from swarmlet.provision.playbook import main\nmain()\n")
    for path in sorted(checkout.glob("swarmlet/**/*.py")):
        program.write(path, path.relative_to(checkout))
sys.stdout.write(file.name)
