"""Tests that need IPVS. They run in Debian's stock kernel under QEMU, on top of this machine's files."""
