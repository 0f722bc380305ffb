"""Images on the user's computer: builds them, pushes them to the swarm, and pins their names to digests.

`build` makes an image, and `push` sends it to `control.operations.pushed_images`, without the layers that the
nodes have. `manager.images.replicator` later copies it to further nodes.
"""
