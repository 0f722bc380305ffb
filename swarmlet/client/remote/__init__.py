"""Reaches a daemon from another computer, through the system's own `ssh`.

`ssh` and `session` run that program, `dial` connects to one host, where `relay` is the other end, `managers`
chooses among the hosts of a context, and `discovery` learns them. Keys, jump hosts and host keys are left to
the user's SSH configuration.
"""
