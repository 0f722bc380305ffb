"""The command line, with Docker's commands and flags: `commands` has a module or package per group.

`main` is the console script. Every command but `daemon` and `lab` reaches the swarm through the package
`client`. What only some of a module's commands need, such as protobuf's messages, is a `lazy` import, so that
`--help` and completion stay fast. `delegation` has the daemon run the commands that only show something.

The annotations of a dataclass or a NamedTuple are evaluated with the class, which loads the lazy imports that
they name. A `type` alias in between keeps them lazy.
"""
