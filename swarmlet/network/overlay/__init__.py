"""VXLAN overlay networks on this node, and their encryption.

Except for `overlays`, everything here blocks. Nothing is remembered that could not be read from the kernel.
"""
