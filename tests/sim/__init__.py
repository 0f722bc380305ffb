"""Raft and whole clusters in one process, in virtual time and repeatable by seed.

`harness` simulates and judges, `stories` tests the product with it, and `selftests` tests the harness.
"""
