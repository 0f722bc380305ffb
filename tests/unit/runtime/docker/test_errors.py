import pytest

from swarmlet.runtime.docker.errors import cause_first, without_passwords

SHIM = "failed to create shim task: OCI runtime create failed: runc create failed: "


@pytest.mark.parametrize(
    ("told", "cause"),
    [
        (
            f'{SHIM}unable to start container process: exec: "--replicas": '
            "executable file not found in $PATH: unknown",
            '"--replicas": executable file not found in $PATH',
        ),
        (
            f"failed to create task for container: {SHIM}unable to start container process: error during "
            'container init: exec: "/run me": stat /run me: no such file or directory: unknown',
            '"/run me": stat /run me: no such file or directory',
        ),
        (
            "OCI runtime create failed: container_linux.go:349: starting container process caused "
            r'"exec: \"web\": executable file not found in $PATH": unknown',
            '"web": executable file not found in $PATH',
        ),
        (
            "OCI runtime create failed: container_linux.go:380: starting container process caused: "
            "process_linux.go:545: container init caused: rootfs_linux.go:76: "
            'mounting "/a" to rootfs at "/b" caused: not a directory: unknown',
            'mounting "/a" to rootfs at "/b" caused: not a directory',
        ),
        (
            "driver failed programming external connectivity on endpoint web.1.abc (0f3e): "
            "Bind for 0.0.0.0:8080 failed: port is already allocated",
            "Bind for 0.0.0.0:8080 failed: port is already allocated",
        ),
        (
            'invalid mount config for type "bind": bind source path does not exist: /no/such',
            "bind source path does not exist: /no/such",
        ),
        (
            "failed to create task for container: failed to initialize logging driver: dial tcp: refused",
            "failed to initialize logging driver: dial tcp: refused",
        ),
    ],
)
def test_an_error_message_begins_with_its_root_cause(told: str, cause: str) -> None:
    assert cause_first(told).startswith(f"{cause} (")


def test_an_error_message_states_its_cause_once_and_keeps_the_remaining_text() -> None:
    reported = f'starting container failed: {SHIM}exec: "x": executable file not found in $PATH: unknown'

    assert cause_first(reported) == (
        f'"x": executable file not found in $PATH (starting container failed: {SHIM}exec)'
    )
    assert cause_first("Error response from daemon: no space left") == (
        "no space left (Error response from daemon)"
    )


def test_an_unwrapped_error_message_is_unchanged() -> None:
    assert cause_first("Conflict. The name is taken") == "Conflict. The name is taken"


@pytest.mark.parametrize("rest", [",vers=3: no route to host", ": no route to host"])
def test_a_failed_mount_shows_no_password(rest):
    start = "failed to mount local volume: mount //nas/share:/data, data: username=ann,password="

    assert without_passwords(f"{start}hun,,ter2{rest}") == f"{start}********{rest}"
