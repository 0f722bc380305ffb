"""The certificate authority: the root CA, join tokens, node certificates and encryption keys.

Also reads the certificate files of routes, and describes their state.

Every connection between nodes is made with this package; `node` and `control` call it. It does not
know the store: callables tell it which nodes were removed and which tokens are valid.
"""
