"""The names of all modules that run only in commands."""

from pkgutil import walk_packages

from swarmlet import cli, client, migration, provision

COMMAND_MODULES = [
    module.name
    for package in (cli, client, migration, provision)
    for module in walk_packages(package.__path__, f"{package.__name__}.")
]
