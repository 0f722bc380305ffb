"""The Docker Engine API over HTTP, so that Docker's own clients can control the swarm.

One file per noun; `application` combines them, `server` serves them on a socket that the daemon
provides. Requests about the swarm go to `control`, whose answers are converted to Docker's JSON:
nothing is stored or decided here, and it does not matter whether this node leads. Requests about an
engine are passed to the node's own (`proxy`); where a request concerns both, the responses are
merged. On a node without an engine such requests are refused, with the reason.
"""
