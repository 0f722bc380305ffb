"""The replicated tables of the cluster: objects, indexes, transactions, watches, and the rules on tables.

`Store` is the state machine that raft drives on managers; all other packages read through `store.view` and
write through `store.update`. Commands use the tables alone, to try a change on a copy of the objects.
"""
