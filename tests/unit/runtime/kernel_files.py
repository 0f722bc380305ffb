"""Fake /proc and cgroup memory files in a test's directory."""

MIB = 1 << 20


class KernelFiles:
    def __init__(self, root):
        self.root = root

    def write(self, files):
        for name, content in files.items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(str(content))


def meminfo(available, swap=0):
    """Returns /proc/meminfo of a host with 1,000 MiB, for `KernelFiles.write`. Arguments are in MiB."""
    sizes = {"MemTotal": 1000, "MemFree": 10, "MemAvailable": available, "SwapFree": swap}
    return {"proc/meminfo": "".join(f"{name}:  {mib << 10} kB\n" for name, mib in sizes.items())}
