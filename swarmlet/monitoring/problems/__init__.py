"""What is wrong in the cluster: `detection` for nodes and services, and a module for each other subject."""
