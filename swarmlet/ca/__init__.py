"""The certificate authority: the root CA, join tokens, node certificates and encryption keys.

Also reads, validates and signs the certificates of routes.

Every connection between nodes is made with this package; `node` and `control` call it. It does not
know the store: callables tell it which nodes were removed and which tokens are valid.
"""
