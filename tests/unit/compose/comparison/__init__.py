"""Compares `swarmlet compose config` with Docker Compose's, on projects that are generated from seeds.

`generator` says how files meet, `values` what their keys hold, and `judge` what counts as agreement.
`python -m tests.unit.compose.comparison --seeds 0-4999` searches further than the default tests.
"""
