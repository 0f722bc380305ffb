"""Watches the cluster, and finds what needs a person's attention.

`feed` keeps a row for each object, `problems` judges those rows, and `notify` posts the news. `report` judges
them once, for `swarmlet status`. The dashboard and the daemon use this package; it serves no page.
"""
