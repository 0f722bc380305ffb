"""Rules on messages that several packages must apply in the same way: commands, managers and agents.

They read no table and do no I/O. Rules that need the cluster's tables are in `store`.
"""
