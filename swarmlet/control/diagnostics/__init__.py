"""`network diagnose` on the leader: compares the nodes' reports with the cluster's state."""
