"""What the daemon chooses on its host: the address that it advertises, the runtime, and the data plane."""
