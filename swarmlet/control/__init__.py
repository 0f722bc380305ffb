"""The control API: every request to read or change the cluster goes through this package.

`interface` lists all operations, `control.Control` carries them out, and `serving` brings requests to it.
A write in `resources` is one validated transaction in the store. `operations` take time and need agents,
as a one-off task or a push does.
"""
