"""What must hold in a simulated cluster, at every moment and at the end."""
