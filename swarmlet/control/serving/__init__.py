"""Routes a request to the `Control` that can serve it, or explains why there is none."""
