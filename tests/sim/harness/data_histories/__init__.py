"""Histories of a service's data: backups, restores and moves, between which its tasks write numbered rows.

`model` knows which rows each volume and each backup must have, and imports nothing of the product.
`acts` runs the commands, `operator` looks into the engines and checks, and `repository` stands in for restic.
"""
