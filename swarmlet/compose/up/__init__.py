"""The second reading of Compose files, for `compose up`: each key means what it means to Docker Compose.

`discovery` finds a project's files, name and variables, and `reader` merges the files by Compose's rules.
`translation` rewrites the result as a stack that behaves the same, and converts that as `stack deploy` does.
Unlike its parent, this package looks at the project's folder. Nothing here talks to a daemon.
"""
