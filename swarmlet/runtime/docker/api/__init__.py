"""The client of the Docker Engine's API: calls, event and log streams, and their errors."""
