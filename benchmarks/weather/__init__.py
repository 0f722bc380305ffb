"""What short gaps, slow disks and bad links cost, beside Docker Swarm with its defaults.

`clusters` makes both systems look alike, `workload` is what runs on them, `conditions` are the rows,
`trial` observes one row on one system, and `table` judges and prints. The faults themselves are in
`tests/network/faults.py`.
"""
