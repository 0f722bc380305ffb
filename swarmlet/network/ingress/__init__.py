"""The routing mesh: published ports in the kernel, by IPVS or nftables."""
