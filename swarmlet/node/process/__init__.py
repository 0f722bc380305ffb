"""The daemon as a process: its event loop, its limits, and the error that ended it."""
