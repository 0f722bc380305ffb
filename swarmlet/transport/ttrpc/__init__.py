"""ttRPC, containerd's light gRPC, for the local socket: the same services and stubs, less work per call.

gRPC in Python takes a millisecond of processor time for a call over a Unix socket, a quarter of a durable
write; this takes a tenth of it. Generated servicers are added to a `Server`. Callers use `blocking`, which
does not import gRPC: commands must start quickly. Protocol:
https://github.com/containerd/ttrpc/blob/main/PROTOCOL.md
"""
