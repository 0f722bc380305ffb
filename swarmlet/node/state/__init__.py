"""The daemon's state directory: its layout, the keys in it, and checks of its integrity."""
