"""The data that a change would abandon or destroy, and the remedies (`advice`).

`comparison` reports each slot whose next task in the trial lacks its data. `leftovers`, `removed_nodes` and
`writers` report the data that a project forgets, that leaves with a node, or that gets a second writer.
"""
