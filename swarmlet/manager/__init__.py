"""The leader's work: controllers, which bring the cluster to its desired state, and the dispatcher.

The controllers are pure planners, run by the loop in `reconcile`. Only `manager.dispatcher.transports.relay`
and `stream` work on managers that do not lead.
"""
