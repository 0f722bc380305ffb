"""Reads Compose files for `compose up`: each key means what it means to Docker Compose.

`loading` finds a project's files, name and variables, and merges the files by Compose's rules.
`translation` rewrites the result as a stack that behaves the same, and converts that as `stack deploy` does.
Unlike its parent, this package looks at the project's folder. Nothing here talks to a daemon.

`mounts` translates each mounted path. `checkout` reads it, `swarm` knows what was deployed before,
`ownership` decides whether it holds project files or data, and `sync` which of its files are sent.
On a node, `runtime.project_files` and `runtime.folder_files` unpack them.
"""
