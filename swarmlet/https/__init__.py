"""HTTPS: routes from host names to services, the router (Traefik) that serves them, and their certificates.

`routes` parses them, `validation` and `control` serve users' requests, `router` and `certificates` run on the
leader, and `agent` on every node. The core never imports this package: `node` plugs it in. What the core
needs to know of stored routes is in `rules.routes` and `store.routes`.
"""
