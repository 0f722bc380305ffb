"""What an agent receives besides its tasks: networks, endpoints and node addresses, in full or as deltas.

Nothing here knows sessions or connections.
"""
