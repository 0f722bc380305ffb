"""Leaders up to version 0.8 start this program by name, also after a newer version was installed."""

import runpy

if __name__ == "__main__":
    runpy.run_module("swarmlet.https.certificates.lexicon_call", run_name="__main__")
