"""Backups of volumes, databases and the swarm's state with restic, and their restores.

`validation` and `control` serve users' requests. `scheduled` and `restore` run on the leader, which reaches
the `repository` through one-off tasks. Only `dump_pipe` runs on workers. The core never imports this package:
`node` plugs it in.
"""
