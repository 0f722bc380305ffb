"""The life cycle of keys on the leader: the root CA, node certificates, overlay keys and old secrets."""
