"""The twin test: the same Compose project and the same acts, on Docker Compose and on Swarmlet.

`generator` makes the steps of a seed, `project` carries out those that edit files, `sites` are the
server with Compose and the swarm, `play` takes both through the steps, `judge` decides which differences
pass, and `shrink` makes a failure short. `python -m tests.twin --help` shows how to run it.
"""
