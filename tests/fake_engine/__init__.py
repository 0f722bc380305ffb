"""A Docker Engine in memory, below the real runtime. `tests/engine/test_contract.py` keeps it true.

Tests of HTTP, sockets and threads use `tests/mockengine.py` instead.
"""
