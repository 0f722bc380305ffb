"""Trusted proxies as arguments of the router.

The agent reads them back from the router's task, so its rules always agree with the running Traefik.
"""

from swarmlet.api import pb
from swarmlet.https.routes.options import canonical_ranges
from swarmlet.rules.routes.router import ENTRY_POINTS


def proxy_arguments(config: pb.RouterConfig) -> list[str]:
    """Returns Traefik's arguments for the trusted proxies."""
    if not config.trusted_proxies:
        return []
    features = ["forwardedHeaders", "proxyProtocol"] if config.proxy_protocol else ["forwardedHeaders"]
    ranges = ",".join(canonical_ranges(config.trusted_proxies))
    trust = [_flag(entry_point, feature) + ranges for entry_point in ENTRY_POINTS for feature in features]
    # Only proxies get their requests served on port 80.
    return [*trust, read_timeout_argument("http")]


def read_timeout_argument(entry_point: str) -> str:
    """Returns Traefik's limit for a whole request. Its default of a minute cuts large uploads off."""
    return f"--entryPoints.{entry_point}.transport.respondingTimeouts.readTimeout=10m"


def trusted_proxies_of(task: pb.Task) -> list[str]:
    """Returns the address ranges that a task of the router trusts."""
    flag = _flag("https", "forwardedHeaders")
    arguments = task.spec.container_spec.args
    return next(
        (argument.removeprefix(flag).split(",") for argument in arguments if argument.startswith(flag)), []
    )


def _flag(entry_point: str, feature: str) -> str:
    """Returns Traefik's `trustedIPs` flag for a feature of an entry point, without its value."""
    return f"--entryPoints.{entry_point}.{feature}.trustedIPs="
