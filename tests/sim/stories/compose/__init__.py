"""The commands of Compose projects."""
