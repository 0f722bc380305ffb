"""`swarmlet compose`: the commands. Reading a project is in `swarmlet.compose.up`; its result is a stack."""
