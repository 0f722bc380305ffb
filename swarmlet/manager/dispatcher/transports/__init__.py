"""The transports of agents' sessions: gRPC, or in large swarms a framed stream or a relay.

Transports move messages; the dispatcher decides what is sent.
"""
