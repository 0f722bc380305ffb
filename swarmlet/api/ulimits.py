"""The names of Linux's resource limits. Python's `resource` has only those of the system that it runs on."""

ULIMITS = frozenset(
    {"as", "core", "cpu", "data", "fsize", "locks", "memlock", "msgqueue"}
    | {"nice", "nofile", "nproc", "rss", "rtprio", "rttime", "sigpending", "stack"}
)
