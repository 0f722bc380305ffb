"""The pages that a manager shows in a browser: current problems, and how to fix them.

A front end like `engineapi`: every request goes to `control`, which also decides what a viewer, an
operator or a user with the right to a shell may do (`control.resources.access`). One `feed` watches the
cluster for all open tabs; `problems` finds what needs a person's attention. Only logins are stored
here. The pages themselves are in `static/`: plain modules that a browser runs as they are.
"""
