"""The command line, with Docker's commands and flags: `commands` has a module or package per group.

`main` is the console script. Every command but `daemon` and `lab` talks to a
daemon's local socket through `client`, from another computer by way of `remote`;
nothing here touches the cluster's state in any other way.
Modules that cost time to import (gRPC, protobuf) are imported
by the commands that need them, messages through `pb`, so that `--help` and
completion stay fast.
"""
