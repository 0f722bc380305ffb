"""A long run: ordinary acts in a loop on hosts with engines. It fails if anything keeps growing.

`python -m tests.long_run` runs it, as root. `acts` has what a round does, `gauges` what is measured after
each round, and `verdict` what counts as growth.
"""
