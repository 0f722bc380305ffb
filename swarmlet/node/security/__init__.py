"""A running node's identity: certificate renewal, autolock, its peers' roles, and copies of its server."""
