"""The engine's local volumes: their inventory, marks and transfers, and the folders of projects."""
