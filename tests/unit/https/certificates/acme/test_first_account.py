"""The first names of a swarm all ask for its ACME account at once, each in a thread."""

import subprocess
import sys

import pytest

TWO_THREADS = """
import sys, threading
from swarmlet.https.certificates.issuer import _new_account

second, importers = threading.Thread(target=_new_account, name="second"), set()

def on_import(event, arguments):
    if event == "import" and arguments[0].startswith("josepy."):
        importers.add(threading.current_thread().name)
        if arguments[0] == "josepy.jwa" and second.ident is None:
            second.start()
            # Times out if it waits for this import, as it should.
            second.join(0.5)

sys.addaudithook(on_import)
_new_account()
second.join()
print(*importers)
"""


@pytest.mark.integration
def test_a_second_thread_does_not_use_the_acme_library_while_it_is_half_imported():
    done = subprocess.run([sys.executable, "-c", TWO_THREADS], capture_output=True, text=True, check=False)

    assert (done.stdout, done.stderr) == ("MainThread\n", "")
