"""Certificates for the names of routes, on the leader.

`lifecycle` decides which there should be and who signs them, `issuer` gets and renews them, and `backoff`
decides when it may try again. `dns_challenge` keeps the records of challenges in the DNS. Only `acme_client`,
`name_check` and `dns_provider` with its `lexicon_call` use the network; `outside` is their seam. Certificates
reach the nodes through the dispatcher, and nodes answer HTTP challenges without the leader.
"""
