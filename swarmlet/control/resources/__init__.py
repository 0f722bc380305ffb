"""Create, read, update and delete, with a module per kind of object. `Control` combines them."""
