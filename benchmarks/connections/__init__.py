"""What real clients with kept connections and default timeouts see when nodes fail.

`server` runs in every task, and `clients` in a container and outside. `site` deploys them, and `rows` has the
acts and what must hold in each.
"""
