"""Watches the cluster, and finds what needs a person's attention.

`feed` keeps a row for each object, `problems` finds problems in those rows, and `notify` posts their changes.
`report` lists them once, for `swarmlet status`. The dashboard and the daemon use this package; it serves no
page.
"""
