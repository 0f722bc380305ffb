"""The command line, with Docker's commands and flags: `commands` has a module or package per group.

`main` is the console script. Every command but `daemon` and `lab` reaches the swarm through the package
`client`. Modules that cost time to import (gRPC, protobuf) are imported by the commands that need them,
messages through `client.pb`, so that `--help` and completion stay fast. `delegation` has the daemon run
the commands that only show something.
"""
