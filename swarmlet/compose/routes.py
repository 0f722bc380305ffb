"""The type of `routes` below `x-swarmlet`: a list of HOST[/PATH]:PORT."""

from __future__ import annotations

from typing import Any

from swarmlet.api.docker_json import to_docker
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.routes.spec import parse_route, route_text
from swarmlet.compose.field_types import FieldType, Items, Location


class Route(FieldType):
    def read(self, value: Any, place: Location) -> str:
        if not isinstance(value, str):
            raise place.error("must be a string like shop.example.com:8000, without a space after the colon")
        try:
            return route_text(parse_route(value))
        except InvalidArgument as error:
            raise place.error(f"has an {error.message}") from None

    def to_api(self, value: str) -> dict[str, Any]:
        return to_docker(parse_route(value))

    def to_file(self, value: dict[str, Any]) -> str:
        return f"{value['Host']}{value.get('Path', '')}:{value['TargetPort']}"


class Routes(Items):
    """A later file adds routes, and replaces those with the same name and path."""

    def merge(self, base: list[str], later: list[str]) -> list[str]:
        return [*{text.rpartition(":")[0]: text for text in (*base, *later)}.values()]

    def extend(self, base: list[str], own: list[str]) -> list[str]:
        return self.merge(base, own)

    def to_api(self, value: list[str]) -> list[Any]:
        """In the order in which they are stored."""
        return sorted(super().to_api(value), key=lambda route: (route["Host"], route.get("Path", "")))
