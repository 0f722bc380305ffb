"""The name under which daemons of earlier releases start `dns_fallback`, also after an upgrade on disk."""

import runpy

if __name__ == "__main__":
    runpy.run_module("swarmlet.node.dns_fallback", run_name="__main__")
