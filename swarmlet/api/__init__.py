"""The object model: generated protobuf messages, ids, errors, task states, and Docker's JSON.

Everything else imports this package; it imports only `util`. What is allowed, and what follows from a spec,
is in `rules`. `swarmlet.api.pb` holds every generated message in one namespace.
"""
