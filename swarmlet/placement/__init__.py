"""Whether a task fits a node, for the scheduler and for all who choose or restore a place.

`filters` say what a node lacks for a task, and `node_set` what its other tasks use. All but the scheduler ask
through `fit`. `overlap` says whether a task fits beside its predecessor. Never writes.
Which of the fitting nodes a task gets, and where its data binds it, is the scheduler's to decide.
"""
