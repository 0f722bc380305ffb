"""What needs IPVS in the kernel: run in Debian's stock kernel under QEMU, on top of this machine's files."""
