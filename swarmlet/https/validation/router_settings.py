"""Checks and applies the swarm's settings for the router."""

from datetime import datetime

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.https.routes.options import canonical_ranges
from swarmlet.registry.reference import have_same_registry, is_image_reference
from swarmlet.rules.nodes.constraints import parse_constraints
from swarmlet.rules.routes.router import DEFAULT_IMAGE
from swarmlet.store.tables import Tables


def validate_router_config(spec: pb.ClusterSpec) -> None:
    """Raises InvalidArgument for an invalid image or constraint of the router."""
    if spec.router.image and not is_image_reference(spec.router.image):
        raise InvalidArgument(f"invalid router image {spec.router.image!r}: not a valid repository/tag")
    parse_constraints(list(spec.router.constraints))


def check_proxies(_view: Tables, spec: pb.ClusterSpec) -> None:
    """Validates the router's trusted proxies. Raises InvalidArgument."""
    if spec.router.proxy_protocol and not spec.router.trusted_proxies:
        raise InvalidArgument("--router-proxy-protocol needs a trusted proxy: add one, or turn it off")
    for cidr in canonical_ranges(spec.router.trusted_proxies):
        if cidr.endswith("/0"):
            raise InvalidArgument(f"{cidr} cannot be a trusted proxy: every client could claim any address")


def apply_router_config(
    view: Tables, request: pb.UpdateClusterRequest, changed: pb.Cluster, _now: datetime
) -> None:
    """Checks the router's new settings, and stores the login for its image. Raises SwarmletError."""
    old, new = (view.cluster() or pb.Cluster()).spec.router, changed.spec.router
    if login := request.router_pull_auth:
        changed.router_pull_auth = login
    elif not have_same_registry(old.image or DEFAULT_IMAGE, new.image or DEFAULT_IMAGE):
        changed.router_pull_auth = b""
