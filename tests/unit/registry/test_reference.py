import pytest

from swarmlet.registry.reference import ImageReference

DIGEST = f"sha256:{'0' * 64}"


@pytest.mark.parametrize(
    ("text", "host", "path", "shown"),
    [
        ("nginx", "docker.io", "library/nginx", "nginx:latest"),
        ("docker.io/library/nginx:1", "docker.io", "library/nginx", "nginx:1"),
        ("index.docker.io/team/web", "docker.io", "team/web", "team/web:latest"),
        ("localhost/web", "localhost", "web", "localhost/web:latest"),
        ("10.0.0.1:5000/a/b:1", "10.0.0.1:5000", "a/b", "10.0.0.1:5000/a/b:1"),
        (f"team/web@{DIGEST}", "docker.io", "team/web", f"team/web@{DIGEST}"),
        (f"web:1@{DIGEST}", "docker.io", "library/web", f"web:1@{DIGEST}"),
    ],
)
def test_a_reference_is_parsed_into_host_and_path_and_shown_without_the_default_registry(
    text: str, host: str, path: str, shown: str
) -> None:
    reference = ImageReference.parse(text)

    assert (reference.host, reference.path, str(reference.with_tag())) == (host, path, shown)
