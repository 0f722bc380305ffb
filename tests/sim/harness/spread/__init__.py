"""Checks that replicas are as far apart as the nodes allow.

`model` states the promise, without the product's rules. `operator` has the acts that test it, which `run`
draws from a seed. `histories` applies the model to the search over a service's past.
"""
