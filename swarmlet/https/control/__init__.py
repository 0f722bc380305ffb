"""The control API's operations on routes and certificates."""
