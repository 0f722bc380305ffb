"""The pages that a manager shows in a browser: current problems, and how to fix them.

A front end like `engineapi`: every request goes to `control`, which also decides what a viewer, an
operator or a user with the right to a shell may do (`control.resources.access`). One feed of
`monitoring` has the rows and problems for all open tabs. Only logins are stored
here. The pages themselves are in `static/`: plain modules that a browser runs as they are.
"""
