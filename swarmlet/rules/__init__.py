"""Pure functions of the object model that several packages must apply in the same way, grouped by subject.

They read no table and do no I/O. A rule that needs the tables is in `store`, and one with a single user is
beside that user.
"""
