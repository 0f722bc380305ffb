"""A `build` section as the arguments of `docker build`."""

import pytest

from swarmlet.api.errors import InvalidArgument
from swarmlet.compose.build import build_arguments
from tests.unit.compose.up.temporary_projects import translated


def test_a_dockerfile_is_relative_to_its_context():
    def file_of(context):
        build = {"context": context, "dockerfile": "ci/Dockerfile"}
        return build_arguments(build, "shop", "linux/amd64")[2]

    assert file_of("/src/shop") == "--file=/src/shop/ci/Dockerfile"
    assert file_of("https://git.example/shop.git#main") == "--file=ci/Dockerfile"


def test_user_text_cannot_escape_its_build_argument():
    build = {
        "context": "/src",
        "dockerfile_inline": "FROM scratch",
        "args": {"TEXT": "--push a,b"},
        "secrets": [
            {"source": "key", "file": "/a,env=HOME"},
            {"source": "a", "target": "b", "environment": "C"},
        ],
        "ssh": {"default": ""},
        "no_cache": True,
        "pull": False,
    }

    assert build_arguments(build, "shop", "linux/arm64") == [
        *("--tag=shop", "--platform=linux/arm64", "--file=-", "--build-arg=TEXT=--push a,b", "--no-cache"),
        *("--ssh=default", '--secret=id=key,"src=/a,env=HOME"', "--secret=id=b,env=C", "--", "/src"),
    ]


@pytest.mark.parametrize("declarations", ["", "secrets: {npm: {external: true}}"])
def test_a_secret_that_the_build_cannot_read_is_named(tmp_path, declarations):
    stack = translated(tmp_path, f"services: {{web: {{build: {{secrets: [npm]}}}}}}\n{declarations}").stack

    with pytest.raises(InvalidArgument, match="build secret npm must be declared"):
        build_arguments(stack.builds["web"], "shop", "linux/amd64")
