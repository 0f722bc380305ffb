"""Brings a request to the `Control` that can answer it, or explains why there is none."""
