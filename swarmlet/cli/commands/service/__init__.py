"""`swarmlet service`: its commands, and the translation of their flags into a service's spec."""
