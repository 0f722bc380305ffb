"""The agent's part in routes: it keeps the configuration of its node's router (Traefik) up to date.

`routers` follows the assignments, `config` translates them, `instance` hands the result to one running router
and finds out when that has applied it, and `challenge` answers ACME challenges. No request passes through
here but those challenges, so a router serves without its agent.
"""
