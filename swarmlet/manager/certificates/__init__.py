"""Certificates for the names of routes, on the leader.

`lifecycle` decides which there should be and who signs them, `issuer` gets and renews them, and `backoff`
decides when it may try again. Only `acme_client` and `name_check` use the network; `outside` is their seam.
Certificates reach the nodes through the dispatcher, and nodes answer challenges without the leader.
"""
