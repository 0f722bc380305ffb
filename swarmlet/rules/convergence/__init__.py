"""Whether a service is up after a change, and why not: for commands that wait, and for the dashboard."""
