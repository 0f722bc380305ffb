"""The type of `routes` below `x-swarmlet`: a list of HOST[/PATH]:PORT, or of mappings with options."""

from typing import Any

from swarmlet.api import pb
from swarmlet.api.docker_json import from_docker, to_docker
from swarmlet.api.errors import InvalidArgument
from swarmlet.compose.field_types import (
    FieldType,
    Flag,
    Integer,
    Items,
    Location,
    Options,
    Record,
    Text,
    TextOrItems,
    Word,
)
from swarmlet.compose.yaml_loader import BROKEN
from swarmlet.https.routes.options import PROTOCOLS, forward_auth_text, parse_forward_auth
from swarmlet.https.routes.parsing import canonical_route, parse_route
from swarmlet.rules.routes.spec import route_text

_TARGET = Record({"host": Text(api="Host"), "path": Text(api="Path"), "port": Integer(api="TargetPort")})
_OPTIONS = Record(
    {
        "redirect_to": Text(api="RedirectTo"),
        "basic_auth": Text(api="BasicAuth"),
        "forward_auth": Text(),
        "forward_auth_headers": TextOrItems(Text()),
        "allow": TextOrItems(Text(), api="Allow"),
        "headers": Options(api="Headers"),
        "strip_path": Flag(api="StripPath"),
        "sticky": Flag(api="Sticky"),
        "protocol": Word(tuple(PROTOCOLS), api="Protocol"),
    }
)
_LONG_FORM = Record({**_TARGET.fields, **_OPTIONS.fields}, required=("host",))
_ACCESS_CONTROL_KEYS = ("basic_auth", "forward_auth", "allow")

type Written = str | dict[str, Any]


class Route(FieldType):
    """The field type of one route. A route without options is read as a string."""

    def read(self, value: Any, location: Location) -> Any:
        try:
            if isinstance(value, str):
                return route_text(parse_route(value))
            if not isinstance(value, dict) or not value.keys() & _LONG_FORM.fields.keys():
                raise location.error(
                    "must be a string like shop.example.com:8000, without a space after the colon"
                )
            return self._read_long_form(value, location)
        except InvalidArgument as error:
            raise location.error(f"has an {error.message}") from None

    def _read_long_form(self, value: dict[str, Any], location: Location) -> Any:
        for key in _ACCESS_CONTROL_KEYS:
            # For example, from a variable that is not set.
            if value.get(key, True) in ("", [], None):
                raise (location / key).error("is empty, which would leave the route open to everybody")
        long_form = _LONG_FORM.read(value, location)
        if long_form is BROKEN or location.keeps_variables:
            return long_form
        return self.to_file(to_docker(canonical_route(_from_long_form(long_form))))

    def to_api(self, value: Written) -> dict[str, Any]:
        return to_docker(parse_route(value) if isinstance(value, str) else _from_long_form(value))

    def to_file(self, value: dict[str, Any]) -> Written:
        route = from_docker(pb.Route, value)
        if not route.HasField("options"):
            return route_text(route)
        long_form = _TARGET.to_file(value) | _OPTIONS.to_file(value["Options"])
        if route.options.HasField("forward_auth"):
            long_form["forward_auth"] = forward_auth_text(route.options.forward_auth)
        if headers := route.options.forward_auth.headers:
            long_form["forward_auth_headers"] = list(headers)
        return long_form


class Routes(Items):
    """A later file adds routes, and replaces those with the same name and path."""

    def merge(self, base: list[Written], later: list[Written]) -> list[Written]:
        return [*{_host_and_path(route): route for route in (*base, *later)}.values()]

    def extend(self, base: list[Written], override: list[Written]) -> list[Written]:
        return self.merge(base, override)

    def to_api(self, value: list[Written]) -> list[Any]:
        """Converts the routes, sorted as they are stored: by host and path."""
        return sorted(super().to_api(value), key=lambda route: (route["Host"], route.get("Path", "")))


def _from_long_form(value: dict[str, Any]) -> pb.Route:
    route = from_docker(pb.Route, _TARGET.to_api(value) | {"Options": _OPTIONS.to_api(value)})
    if "forward_auth" in value:
        route.options.forward_auth.CopyFrom(parse_forward_auth(value["forward_auth"]))
    if "forward_auth_headers" in value:
        route.options.forward_auth.headers.extend(value["forward_auth_headers"])
    return route


def _host_and_path(route: Written) -> str:
    return route.rpartition(":")[0] if isinstance(route, str) else route["host"] + route.get("path", "")
