"""The router's arguments for its metrics, its access log, and paths that it passes on unchanged."""

from typing import Final

from swarmlet.api import pb
from swarmlet.rules.routes.router import AGENT_ENTRY_POINT, ENTRY_POINTS

RESPONSE_SECONDS: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""The bounds of the buckets for response times."""
HOOK_PATH: Final = "/.well-known/swarmlet/hooks/"
"""The path prefix of hooks at every routed host name. A hook's secret follows it."""

_METRICS: Final = (
    f"--metrics.prometheus.entryPoint={AGENT_ENTRY_POINT}",
    # Traefik's routers also count the requests that reach no task, and count a retried one once.
    "--metrics.prometheus.addRoutersLabels=true",
    "--metrics.prometheus.addServicesLabels=false",
    "--metrics.prometheus.addEntryPointsLabels=false",
    f"--metrics.prometheus.buckets={','.join(map(str, RESPONSE_SECONDS))}",
)
_ACCESS_LOG: Final = (
    "--accessLog.format=common",
    # Some clients send a token as the user's name. Other headers are left out by default.
    "--accessLog.fields.names.ClientUsername=drop",
    "--accessLog.fields.headers.names.User-Agent=keep",
    f"--entryPoints.{AGENT_ENTRY_POINT}.observability.accessLogs=false",
)
_KEEP_PATHS: Final = tuple(
    f"--entryPoints.{name}.http.{setting}"
    for name in ENTRY_POINTS
    for setting in ("sanitizePath=false", "encodeQuerySemicolons=true")
)


def traffic_arguments(config: pb.RouterConfig) -> list[str]:
    """Returns Traefik's arguments for metrics, the access log, and passing paths on unchanged."""
    return [
        *(() if config.no_metrics else _METRICS),
        *(_ACCESS_LOG if config.access_log else ()),
        *(_KEEP_PATHS if config.keep_paths else ()),
    ]


def keeps_paths(task: pb.Task) -> bool:
    """Whether a task of the router leaves ".." and "//" in paths."""
    return _KEEP_PATHS[0] in task.spec.container_spec.args
