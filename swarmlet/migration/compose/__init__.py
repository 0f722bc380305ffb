"""`compose import`: brings a project's data from the server where Docker Compose ran it.

`discovery` finds the data, `placement` chooses its nodes, `old_server` reads it, `archive` filters and
digests it by what `tracking` knows of the server's git, and `transfer` hands it to the nodes, in the
order of `importer`. The old server's data is never changed, and no data of the swarm is deleted.
"""
