"""The search over simultaneous commands: they must act as if they had run in some order.

`topics` has the commands, `requests` builds them, and `run` compares them with the serial orders.
"""
