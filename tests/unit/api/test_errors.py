import grpc
import pytest

from swarmlet.api import errors


@pytest.mark.parametrize(
    "kind",
    [
        errors.InvalidArgument,
        errors.NotFound,
        errors.AlreadyExists,
        errors.Conflict,
        errors.FailedPrecondition,
        errors.PermissionDenied,
        errors.Unauthenticated,
        errors.Unavailable,
        errors.UnknownOutcome,
    ],
)
def test_an_error_keeps_its_type_and_message_over_grpc(kind: type[errors.SwarmletError]) -> None:
    sent = kind("what was wrong")

    received = errors.from_code(sent.code, sent.message)

    assert type(received) is kind
    assert received.message == "what was wrong"
    assert 400 <= received.http_status < 600


def test_an_unknown_code_is_an_internal_error() -> None:
    received = errors.from_code(grpc.StatusCode.DATA_LOSS, "lost")

    assert type(received) is errors.SwarmletError
    assert received.http_status == 500


def test_a_method_that_an_older_daemon_lacks_raises_an_error_that_advises_an_upgrade() -> None:
    received = errors.from_code(grpc.StatusCode.UNIMPLEMENTED, "Method not found!")

    assert isinstance(received, errors.FailedPrecondition)
    assert received.message.endswith("upgrade it first")


def test_a_followers_error_names_the_leader() -> None:
    error = errors.NotLeader("10.0.0.1:2377")

    assert error.leader_address == "10.0.0.1:2377"
    assert isinstance(error, errors.FailedPrecondition)
    assert errors.NotLeader().leader_address == ""


def test_a_too_old_error_is_recognized_by_its_marker():
    code = grpc.StatusCode.FAILED_PRECONDITION

    assert type(errors.from_code(code, "in other words", "too-old")) is errors.TooOld
    assert type(errors.from_code(code, "in other words", "of a later release")) is errors.FailedPrecondition
