"""The router's service on the leader: its spec and arguments, and the secrets that its nodes are sent."""
