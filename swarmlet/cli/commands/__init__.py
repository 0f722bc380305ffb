"""The commands, with a module or a package per command group. `cli.root` imports each when it is used."""
