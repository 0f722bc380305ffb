"""The daemon's listening sockets for local clients, and how they outlive a restart of the daemon."""
