"""Hypothesis settings for all unit tests."""

from hypothesis import HealthCheck, settings

# How long an example takes says how loaded the machine is, and nothing of what is tested.
# The same selection of tests draws the same examples in every run. For other examples, pass
# `--hypothesis-profile=default --hypothesis-seed=NUMBER`.
settings.register_profile(
    "patient", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("patient")
