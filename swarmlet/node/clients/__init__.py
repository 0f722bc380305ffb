"""What the daemon serves to its users: the local socket's calls, Docker's API, and the dashboard."""
