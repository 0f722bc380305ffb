"""Tests of the harness: its checks find faults, and its search repeats and shrinks them."""
