"""Builds a router's metrics."""


def metrics(count, *, code=200, protocol="http", router="shop.test@file"):
    """As Traefik writes them, for requests of 2 s."""
    name = "traefik_router_request_duration_seconds"
    labels = f'code="{code}",method="GET",protocol="{protocol}",router="{router}",service="x@file"'
    buckets = [f'{name}_bucket{{{labels},le="{bound}"}} {count}' for bound in ("2.5", "5", "10", "+Inf")]
    return "\n".join(
        [*buckets, f"{name}_sum{{{labels}}} {2 * count}", f"{name}_count{{{labels}}} {count}", ""]
    )
