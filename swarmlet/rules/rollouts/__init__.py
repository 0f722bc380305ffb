"""Rollouts: the leader's record of each change of a service, and of how it has ended.

`records` opens and ends them as the service changes. `replicas` says what each slot is doing, and `outcome`
what follows from that for an open rollout. Only the leader calls `outcome`: everybody else reads the record.
`takeover` derives the records that an earlier release has not stored.
"""
