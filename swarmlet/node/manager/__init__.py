"""The part of a daemon that runs only while its node is a manager.

It starts Raft, the store and the leader's work, and keeps the group of managers. A worker never imports this
package: see `node.manager_loader`.
"""
