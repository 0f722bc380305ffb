"""Moves a Docker swarm to Swarmlet through ssh, for `swarm import` and `--leave-docker-swarm`.

`source` and `secrets` read Docker's swarm through a host's engine. `plan` decides what the objects become,
`importer` creates them, and `move` takes one host from one swarm to the other.

A service with data never runs in both swarms, or without its data: Docker stops it before the first of its
hosts leaves, and Swarmlet starts it when the last of them has joined.
"""
