"""Names on cluster networks: a container's queries are answered on its own node.

`names` looks up names on each network, `responder` turns a packet into its answer without a socket, `server`
has the sockets, `upstream` asks other resolvers. Everything comes from the node's endpoint table, so names
work without managers.
"""
