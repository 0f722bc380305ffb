"""Brings what Docker runs to Swarmlet: a whole `swarm`, or the data of a `compose` project.

Commands call it on the user's computer, and no daemon does. `engine` reaches a host's Docker Engine.
"""
