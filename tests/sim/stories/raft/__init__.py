"""Elections, the log and changes of membership."""
