"""Packs the checkout as a program that runs the steps of `node upgrade`; prints the temporary file's path."""

import sys
import tempfile
import zipfile
from pathlib import Path

import packaging

checkout = Path(__file__).resolve().parents[4]
with (
    tempfile.NamedTemporaryFile(prefix="swarmlet-steps.", suffix=".pyz", delete=False) as file,
    zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED, strict_timestamps=False) as program,
):
    program.writestr("__main__.py", "from swarmlet.provision.playbook import main\nmain()\n")
    for path in sorted(checkout.glob("swarmlet/**/*.py")):
        program.write(path, path.relative_to(checkout))
    # Ansible depends on it, and release 0.1 lacks it.
    for path in sorted(Path(packaging.__file__).parent.glob("*.py")):
        program.write(path, f"packaging/{path.name}")
sys.stdout.write(file.name)
