"""A running node's identity: certificate renewal, autolock, its peers' roles, and copies of its server.

`cert_renewal` renews an expired certificate too: a manager signs its own (`node.manager.own_certificate`),
and other nodes ask `control.membership.certificates`, over their session or with `ca.renewal_proof`.
"""
