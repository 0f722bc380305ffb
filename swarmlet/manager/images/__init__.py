"""The leader's jobs for images: following tags, and replicating pushed images."""
