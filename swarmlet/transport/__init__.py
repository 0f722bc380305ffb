"""How bytes travel between processes: gRPC, ttRPC, framed streams and HTTP, with mutual TLS.

It authenticates and authorizes peers by the certificates of `ca`. What requests mean is up to its callers.
"""
