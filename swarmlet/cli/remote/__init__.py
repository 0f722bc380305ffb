"""Reaches a daemon from another computer, through the system's own `ssh`.

`ssh` and `session` run that program, `relay` is the other end of a connection, and `managers` chooses among
the hosts of a context. Keys, jump hosts and host keys are left to the user's SSH configuration.
"""
