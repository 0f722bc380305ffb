"""Builds a release: all that a server needs to run this Swarmlet, including its Python.

`lock` names the files, `downloads` fetches and verifies them, `layout` unpacks them, and `parts` makes the
archives that `files/bootstrap.sh` installs. This runs on the user's computer, which need not be Linux, and
runs no program that is meant for the server. So any computer can build for any server.
"""
