"""A command's side of a swarm: it reaches a daemon, and tells the user of what happens there.

`options` and `contexts` choose the daemon, and `client` calls it, from another computer by way of `remote`.
`losses` warns or refuses before a change, and `work` records one that has several steps. `cli`, `provision`
and `migration` touch a swarm's state in no other way. Nothing here defines a command or a flag.
"""
