"""`python pack_steps.py FILE` packs the checkout as a program that runs the steps of `node upgrade`."""

import sys
import zipfile
from pathlib import Path

checkout = Path(__file__).resolve().parents[4]
with zipfile.ZipFile(sys.argv[1], "w", zipfile.ZIP_DEFLATED, strict_timestamps=False) as program:
    program.writestr("__main__.py", "from swarmlet.cli.provision.playbook import main\nmain()\n")
    for path in sorted(checkout.glob("swarmlet/**/*.py")):
        program.write(path, path.relative_to(checkout))
