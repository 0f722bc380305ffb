"""Whole clusters whose nodes, engines, disks and links fail."""
