"""Tests of the product in the simulation, by subject."""
