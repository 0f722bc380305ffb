"""`swarmlet stack`: the commands. Planning and deploying are in `swarmlet.stack`."""
