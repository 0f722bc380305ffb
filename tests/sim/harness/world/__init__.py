"""The simulated clock, disks, network, engines and users, and the cluster that runs on them."""
