"""The agent's part in routes: it keeps the configuration of its node's router (Traefik) up to date.

`routers` follows the assignments, `config` translates them, `instance` hands the result to one running router
and finds out when that has applied it, and `traffic` reads its metrics. `challenge` answers ACME challenges
and the calls of hooks. No other request passes through here, so a router serves without its agent.
"""
