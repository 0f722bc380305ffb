"""Resource usage for all open tabs: `poller` has the present figures, and `plots` the last hour."""
