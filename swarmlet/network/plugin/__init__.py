"""The network driver plugin through which the Docker Engine attaches containers to overlay networks."""
