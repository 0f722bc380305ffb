"""The userspace proxy: published TCP and UDP ports, where the kernel does not forward them."""
