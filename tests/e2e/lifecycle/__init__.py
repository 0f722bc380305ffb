"""The life cycle of managers, with real daemons in one process: scenarios, and a search over random ones."""
