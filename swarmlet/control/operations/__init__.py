"""Operations that need nodes and take time: one-off tasks, pushes, and transfers of volumes.

`Control` offers them to users, and the leader's background jobs call them too.
"""
