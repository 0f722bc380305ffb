"""A running node's credentials: certificate renewal, autolock, and checks of its peers' roles."""
