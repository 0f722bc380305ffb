"""Building blocks that know nothing of swarms: files, task sets, quantities, Go templates.

Every other package may import them; they import no other package of Swarmlet.
"""
