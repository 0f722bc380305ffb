"""Real programs against what Swarmlet does to them unasked: the port check, its probe, early health checks.

Each case is a Compose project that goes through deployments, releases, a rollback and a drain with default
flags, under a client. The suite uses only the command line, so it also runs against earlier releases.

`cases` has the cases as data, in the terms of `model`, and `apps/` their applications and settings.
`runner` runs them in a `lab`, with `images` and `clients`. `results` checks and prints the figures.
`install.sh` downloads the programs; MySQL is that of tests/network/databases.py.
"""
